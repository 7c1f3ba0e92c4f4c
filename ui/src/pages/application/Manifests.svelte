<!-- @component The manifests of an application's newest revision. -->
<script lang="ts">
  import { keyOf } from '../../lib/api.svelte';
  import { masked, titleOf, yaml, type Manifest } from '../../lib/manifests';
  import { remote } from '../../lib/remote.svelte';
  import { route } from '../../lib/route.svelte';
  import type { App, Revisions } from '../../lib/types';
  import Card from '../../parts/Card.svelte';
  import Choice from '../../parts/Choice.svelte';
  import Loaded from '../../parts/Loaded.svelte';

  let { app }: { app: App } = $props();
  const answer = remote<Revisions>(
    () => ({ path: `/v1/revisions/${keyOf(app)}?consistency=local`, version: app.version }),
    60,
  );
  const all = $derived((answer.value?.revisions.at(-1)?.manifests ?? []) as Manifest[]);
  const shown = $derived(all.find((one) => titleOf(one) === route.get('object')) ?? all.at(0));
</script>

<Card title="Manifests">
  {#snippet controls()}
    {#if shown}
      <Choice label="Object" name="object" options={all.map(titleOf)} value={titleOf(shown)} />
    {/if}
  {/snippet}
  <Loaded from={answer}>
    {#if shown}
      <!-- svelte-ignore a11y_no_noninteractive_tabindex (The keyboard must be able to scroll it.) -->
      <pre class="text" role="group" aria-label={titleOf(shown)} tabindex="0">{yaml(
          masked(shown),
        ).join('\n')}</pre>
    {:else}
      <p class="empty">It has no manifests.</p>
    {/if}
  </Loaded>
</Card>
