<!-- @component The log of a container, as it is written. -->
<script lang="ts">
  import { tick } from 'svelte';
  import { messageOf, pieces, send } from '../lib/api.svelte';
  import { sentence } from '../lib/format';

  let { path }: { path: string } = $props();
  const KEPT_CHARACTERS = 200_000;
  const wanted = $derived(path);
  let box = $state<HTMLElement>();
  let text = $state('');
  let ending = $state('');
  let visibility = $state<DocumentVisibilityState>();
  let attempt = $state(0);

  async function read(from: string, signal: AbortSignal) {
    for await (const piece of pieces(await send(`${from}&follow=true&tailLines=200`, { signal }))) {
      // A reader who has scrolled up keeps their place.
      const isAtEnd = box && box.scrollHeight - box.scrollTop - box.clientHeight < 30;
      text = (text + piece).slice(-KEPT_CHARACTERS);
      await tick();
      if (isAtEnd) box?.scrollTo(0, box.scrollHeight);
    }
    return 'The log has ended.';
  }

  $effect(() => {
    void attempt;
    // A tab in the background needs no connection.
    if (visibility === 'hidden') return;
    const stop = new AbortController();
    [text, ending] = ['', ''];
    read(wanted, stop.signal)
      .catch((error) => `The log cannot be read. ${sentence(messageOf(error))}`)
      .then((why) => stop.signal.aborted || (ending = why));
    return () => stop.abort();
  });
</script>

<svelte:document bind:visibilityState={visibility} />
{#if text || !ending}
  <!-- svelte-ignore a11y_no_noninteractive_tabindex (The keyboard must be able to scroll it.) -->
  <pre
    class="text"
    role="log"
    aria-live="off"
    aria-label="Log"
    tabindex="0"
    bind:this={box}>{text || 'Waiting for output…'}</pre>
{/if}
{#if ending}
  <p class="row small muted">
    {ending}
    <button class="small" onclick={() => attempt++}>Read again</button>
  </p>
{/if}
