<script lang="ts">
  import Undo from '../../actions/Undo.svelte';
  import { isNamespace, keyOf } from '../../lib/api.svelte';
  import { ago, mayEdit } from '../../lib/live.svelte';
  import { remote } from '../../lib/remote.svelte';
  import type { App, AppKey, Revision, Revisions } from '../../lib/types';
  import Card from '../../parts/Card.svelte';
  import Loaded from '../../parts/Loaded.svelte';
  import Paged from '../../parts/Paged.svelte';

  let { app }: { app: App } = $props();
  const answer = remote<Revisions>(
    () => ({ path: `/v1/revisions/${keyOf(app)}?consistency=local`, version: app.version }),
    60,
  );
  let undo = $state.raw<{ app: AppKey; to: Revision }>();
</script>

<Card title="Revisions">
  <Loaded from={answer}>
    {#snippet children({ revisions })}
      {const newest = $derived(revisions.at(-1)!)}
      <Paged items={revisions.toReversed()} size={4}>
        {#snippet children(rows)}
          <ol class="lines">
            {#each rows as to (to.number)}
              <li>
                <div class="row apart">
                  <span>
                    <b>Revision {to.number}</b>
                    {to.lastReady ? '(the last that was ready)' : ''}
                    {#if to.failed}<span class="chip">failed</span>{/if}
                  </span>
                  {#if to === newest}
                    <span class="chip">current</span>
                  {:else if mayEdit(app.namespace) && !to.hidden && !isNamespace(app)}
                    <button class="small" onclick={() => (undo = { app, to })}>
                      Undo…<span class="unseen"> to revision {to.number}</span>
                    </button>
                  {/if}
                </div>
                <p class="small muted">
                  {ago(to.createdAt)} by {to.changedBy || 'an unknown user'}
                </p>
                {#if to.changeCause}<p class="small">{to.changeCause}</p>{/if}
              </li>
            {/each}
          </ol>
        {/snippet}
      </Paged>
    {/snippet}
  </Loaded>
  {#if isNamespace(app)}
    <p class="small muted">
      To go back, run <code>helm rollback RELEASE -n {app.namespace}</code> or
      <code>kubectl rollout undo</code>.
    </p>
  {/if}
</Card>
{#if undo}<Undo {...undo} onclose={() => (undo = undefined)} />{/if}
