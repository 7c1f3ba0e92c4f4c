<!-- @component Every action: first its plan and its command, and only then the change. -->
<script lang="ts" generics="Plan">
  import { untrack, type Snippet } from 'svelte';
  import { messageOf } from '../lib/api.svelte';
  import Command from '../parts/Command.svelte';
  import Prose from '../parts/Prose.svelte';
  import { hasNewFacts } from './facts';

  interface Props {
    title: string;
    /** The text of the button that makes the change. */
    verb: string;
    command: string;
    /** Asks for the plan. Absent while the user has yet to fill in the form. */
    plan: (() => Promise<Plan>) | undefined;
    /** What the user confirms. With this, the plan is made again before the change. */
    facts?: (plan: Plan) => string[];
    run: (plan: Plan) => Promise<unknown>;
    onclose: () => void;
    isDangerous?: boolean;
    /** The name that the user has to type before the change can be made. */
    nameToType?: string;
    /** Whether the form has input that Escape must not discard. */
    hasInput?: boolean;
    form?: Snippet;
    children: Snippet<[Plan]>;
  }
  let {
    title,
    verb,
    command,
    plan,
    facts,
    run,
    onclose,
    isDangerous,
    nameToType,
    hasInput,
    form,
    children,
  }: Props = $props();
  let dialog: HTMLDialogElement;
  let ready = $state.raw<{ plan: Plan }>();
  let error = $state('');
  let hasChanged = $state(false);
  let isRunning = $state(false);
  let typed = $state('');
  const lacksName = $derived(!!nameToType && typed.trim() !== nameToType);

  $effect(() => dialog.showModal());
  $effect(() => {
    let isWanted = true;
    const ask = plan;
    [ready, error, hasChanged] = [undefined, '', false];
    untrack(() => ask?.())?.then(
      (answer) => isWanted && (ready = { plan: answer }),
      (failure) => isWanted && (error = messageOf(failure)),
    );
    return () => (isWanted = false);
  });

  async function confirm() {
    const [ask, shown] = [plan!, ready!.plan];
    [isRunning, error, hasChanged] = [true, '', false];
    try {
      const now = facts ? await ask() : shown;
      // The user may have cancelled, or changed the form, while the node was asked.
      if (!dialog?.open || ask !== plan) return;
      ready = { plan: now };
      hasChanged = !!facts && hasNewFacts(facts(shown), facts(now));
      if (hasChanged) return;
      await run(now);
      dialog?.close();
    } catch (failure) {
      error = messageOf(failure);
    } finally {
      isRunning = false;
    }
  }

  // A browser lets a page refuse the event `cancel` only once in a row, but the key every time.
  function keepInput(event: KeyboardEvent) {
    if (hasInput && event.key === 'Escape') event.preventDefault();
  }
</script>

<svelte:window onkeydown={keepInput} />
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
      {#if hasChanged}
        <p class="note" role="alert">
          The plan has changed, so nothing was done. Read the new plan, and confirm it again.
        </p>
      {/if}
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
