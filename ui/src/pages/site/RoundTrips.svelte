<script lang="ts">
  import { roughly } from '../../lib/format';
  import { live } from '../../lib/live.svelte';
  import { links } from '../../lib/route.svelte';
  import { isCutOff } from '../../lib/sites';
  import Card from '../../parts/Card.svelte';
  import Paged from '../../parts/Paged.svelte';

  let { name }: { name: string } = $props();
  const between = (a: string, b: string) => live.roundTrips[a]?.[b] ?? live.roundTrips[b]?.[a];
  const trips = $derived(
    live.sites
      .map((site) => ({ site, millis: between(name, site.name) }))
      .filter(({ site, millis }) => site.name !== name && millis !== undefined)
      .sort((a, b) => a.millis - b.millis),
  );
  const longest = $derived(trips.at(-1)?.millis || 1);
</script>

<Card title="Round trips">
  <Paged items={trips} size={6}>
    {#snippet children(rows)}
      {#each rows as { site, millis } (site.name)}
        <div class={['stack tight', { stale: isCutOff(site) }]}>
          <p class="row apart small">
            <a href={links.site(site.name)}>{site.name}</a>
            <span class="muted">{roughly(millis, 1)} ms</span>
          </p>
          <div class="meter"><span style:width="{(millis / longest) * 100}%"></span></div>
        </div>
      {:else}
        <p class="empty">
          No round trip is measured yet. They appear when other sites are connected.
        </p>
      {/each}
    {/snippet}
  </Paged>
</Card>
