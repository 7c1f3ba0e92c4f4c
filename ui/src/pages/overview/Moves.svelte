<!-- @component The latest moves: the arcs of the map, as text. -->
<script lang="ts">
  import { ago, live } from '../../lib/live.svelte';
  import { links } from '../../lib/route.svelte';
  import { gist } from '../../lib/words';
  import AppLink from '../../parts/AppLink.svelte';
  import Card from '../../parts/Card.svelte';
  import Paged from '../../parts/Paged.svelte';
  import Prose from '../../parts/Prose.svelte';

  const moves = $derived(live.summary?.moves ?? []);
</script>

<Card title="Latest moves">
  {#if moves.length}
    <Paged items={moves} size={3}>
      {#snippet children(rows)}
        <ol class="lines">
          {#each rows as move, index (index)}
            <li>
              <div class="row apart">
                <span><AppLink app={move} /> {move.from} → {move.to}</span>
                <span class="small muted">{ago(move.at)}</span>
              </div>
              <p class="small muted reason"><Prose text={gist(move.reason)} /></p>
            </li>
          {/each}
        </ol>
      {/snippet}
    </Paged>
  {:else if !live.user?.list.length}
    <p class="empty">Only the users of a namespace may read its moves.</p>
  {:else if live.apps.length}
    <p class="empty">
      No application has moved yet. <a href={links.whatIf}>See what would make one move.</a>
    </p>
  {:else}
    <p class="empty">
      There are no applications yet. <a href={links.apps}>Start with the first one.</a>
    </p>
  {/if}
</Card>

<style>
  .reason {
    overflow: hidden;
    text-overflow: ellipsis;
    white-space: nowrap;
  }
</style>
