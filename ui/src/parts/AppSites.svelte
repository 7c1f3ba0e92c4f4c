<!-- @component The sites of an application, with those that it is leaving. -->
<script lang="ts">
  import { movesOf } from '../lib/moves';
  import { links } from '../lib/route.svelte';
  import type { App } from '../lib/types';

  let { app, most = Infinity }: { app: App; most?: number } = $props();
  const moves = $derived(movesOf(app));
</script>

{#each app.sites.slice(0, most) as site, index (index)}
  {const move = $derived(moves.find(({ to }) => to === site))}
  {index ? ', ' : ''}
  {#if move}<span class="muted">{move.from} →</span>{/if}
  <a href={links.site(site)}>{site}</a>
{:else}
  none
{/each}
{#if app.sites.length > most}and {app.sites.length - most} more{/if}
