<!-- @component Every action: first its plan and its command, and only then the change. -->
<script lang="ts" generics="Plan">
  import type { Snippet } from 'svelte';
  import { messageOf } from '../lib/api.svelte';

  import Command from '../parts/Command.svelte';
  import Prose from '../parts/Prose.svelte';

  interface Props {
    title: string;
    /** The text of the button that makes the change. */
    verb: string;
    command: string;
    /** Absent while the user has yet to ask for a plan. */
    plan: Promise<Plan> | undefined;
    run: (plan: Plan) => Promise<unknown>;
    onclose: () => void;
    isDangerous?: boolean;
    /** The name that the user has to type before the change can be made. */
    nameToType?: string;
    form?: Snippet;
    children: Snippet<[Plan]>;
  }
  let { title, verb, command, plan, run, onclose, isDangerous, nameToType, form, children }: Props =
    $props();
  let dialog: HTMLDialogElement;
  let ready = $state.raw<{ plan: Plan }>();
  let error = $state('');
  let isRunning = $state(false);
  let typed = $state('');
  const lacksName = $derived(!!nameToType && typed.trim() !== nameToType);

  $effect(() => dialog.showModal());
  $effect(() => {
    let isWanted = true;
    [ready, error] = [undefined, ''];
    plan?.then(
      (answer) => isWanted && (ready = { plan: answer }),
      (failure) => isWanted && (error = messageOf(failure)),
    );
    return () => (isWanted = false);
  });

  async function confirm() {
    [isRunning, error] = [true, ''];
    await run(ready!.plan).then(
      () => dialog?.close(),
      (failure) => (error = messageOf(failure)),
    );
    isRunning = false;
  }
</script>

<dialog class="card" bind:this={dialog} {onclose} aria-label={title}>
  <div class="stack">
    <h2>{title}</h2>
    {@render form?.()}
    {#if ready}
      <section class="stack" aria-label="Plan">{@render children(ready.plan)}</section>
    {:else if plan && !error}
      <p class="empty" role="status">Asking the node for the plan…</p>
    {/if}
    <div class="stack tight">
      <h3>The same in a terminal</h3>
      <Command text={command} />
    </div>
    <div class="stack tight foot">
      {#if error}<p class="note bad" role="alert"><Prose text={error} /></p>{/if}
      {#if nameToType}
        <label>
          <span>Type the name <b>{nameToType}</b> to confirm</span>
          <input bind:value={typed} autocomplete="off" autocapitalize="off" spellcheck="false" />
        </label>
      {/if}
      <div class="row">
        <button onclick={() => dialog.close()}>Cancel</button>
        <button
          class={['primary', { danger: isDangerous }]}
          disabled={!ready || isRunning || lacksName}
          onclick={confirm}
        >
          {verb}
        </button>
      </div>
    </div>
  </div>
</dialog>

<style>
  dialog {
    width: 50rem;
    max-width: calc(100vw - 1rem);
    padding-bottom: 0;
    color: inherit;
    scroll-padding-bottom: 5rem;
    box-shadow: 0 20px 60px #0005;
  }
  dialog::backdrop {
    background: #06101699;
  }
  .foot {
    position: sticky;
    bottom: 0;
    padding: 0.75rem 0;
    background: var(--card);
    border-top: 1px solid var(--line);
  }
  .foot .row {
    justify-content: end;
  }
  .note {
    max-height: 30vh;
    overflow: auto;
    white-space: pre-wrap;
  }
</style>
