<script lang="ts">
  import { ago } from '../../lib/live.svelte';
  import { remote } from '../../lib/remote.svelte';
  import type { AppEvent } from '../../lib/kubernetes';
  import type { App } from '../../lib/types';
  import Card from '../../parts/Card.svelte';
  import Loaded from '../../parts/Loaded.svelte';
  import Paged from '../../parts/Paged.svelte';
  import Prose from '../../parts/Prose.svelte';
  import State from '../../parts/State.svelte';

  let { app }: { app: App } = $props();
  const query = $derived(`consistency=local&fieldSelector=involvedObject.name%3D${app.name}`);
  const answer = remote<{ items: AppEvent[] }>(() => ({
    path: `/api/v1/namespaces/${app.namespace}/events?${query}`,
    version: app.version,
  }));
  const newestFirst = (a: AppEvent, b: AppEvent) => b.lastTimestamp.localeCompare(a.lastTimestamp);
</script>

<Card title="Events">
  <Loaded from={answer}>
    {#snippet children({ items })}
      <Paged items={items.toSorted(newestFirst)} size={4}>
        {#snippet children(rows)}
          <ol class="lines">
            {#each rows as event (event.metadata.name)}
              <li>
                <div class="row apart">
                  <b>
                    {event.reason}
                    {#if event.type !== 'Normal'}<State state={event.type} />{/if}
                  </b>
                  <span class="small muted">{ago(event.lastTimestamp)}</span>
                </div>
                <p class="small muted"><Prose text={event.message} /></p>
              </li>
            {:else}
              <li class="empty">Nothing has happened lately. Moves and failures appear here.</li>
            {/each}
          </ol>
        {/snippet}
      </Paged>
    {/snippet}
  </Loaded>
</Card>
