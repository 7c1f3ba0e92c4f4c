<!-- @component What the applications at a site draw, with its limit and its demand. -->
<script lang="ts">
  import TimeChart from '../../charts/TimeChart.svelte';
  import { series } from '../../lib/colors';
  import { roughly, sentence } from '../../lib/format';
  import { failureMarks, timesOf } from '../../lib/report';
  import type { Site, SiteHistory } from '../../lib/types';
  import Card from '../../parts/Card.svelte';
  import Tile from '../../parts/Tile.svelte';

  let { site, history }: { site: Site; history?: SiteHistory } = $props();
  const NAMES = { 'power.used': 'drawn', 'power.limit': 'limit', 'power.wanted': 'wanted' };
  const watts = (value?: number | null) => (value == null ? 'no data' : `${roughly(value, 0)} W`);
  const present = $derived(Object.entries(NAMES).filter(([metric]) => site.metrics[metric]));
  const lines = $derived(
    Object.entries(NAMES).flatMap(([metric, name], at) =>
      history?.metrics[metric]
        ? [{ name, color: series(at), values: history.metrics[metric] }]
        : [],
    ),
  );
</script>

{#if present.length || lines.length}
  <Card title="Power">
    <div class="columns tiles">
      {#each present as [metric, name] (metric)}
        <Tile label={sentence(name)} value={watts(site.metrics[metric].value)} detail="now" />
      {/each}
    </div>
    {#if history && lines.length}
      <TimeChart
        label="Power over time"
        format={watts}
        times={timesOf(history.times, history.until)}
        marks={failureMarks(history.failures)}
        {lines}
      />
    {/if}
    <p class="small muted">Estimated from the requests of scheduled pods, without cooling.</p>
  </Card>
{/if}
