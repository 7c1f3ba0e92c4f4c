<!-- @component The coming hours of each metric that has a forecast: published, and then guessed. -->
<script lang="ts">
  import TimeChart from '../../charts/TimeChart.svelte';
  import { series } from '../../lib/colors';
  import { live } from '../../lib/live.svelte';
  import type { Site } from '../../lib/types';
  import { measure, metricName } from '../../lib/words';
  import Card from '../../parts/Card.svelte';

  let { site }: { site: Site } = $props();
  const HOURS = 24;
  const charts = $derived(
    Object.entries(site.metrics).flatMap(([name, { value, forecast }]) => {
      if (!forecast?.values.length) return [];
      const { start, hourMillis, published } = forecast;
      const values = [value, ...forecast.values].slice(0, HOURS + 1);
      const times = [...values, null].map((_, at) => Date.parse(start) + at * hourMillis);
      const origin =
        published >= values.length - 1
          ? 'published'
          : published
            ? `published for ${published} h, then guessed from the site’s history`
            : 'guessed from the site’s history';
      return [{ name, values, times, published, origin }];
    }),
  );
</script>

{#if charts.length}
  <Card title="The coming hours">
    <div class="columns">
      {#each charts as { name, values, times, published, origin } (name)}
        <div class="stack tight">
          <p class="small muted"><b>{metricName(name)}</b>: {origin}</p>
          <TimeChart
            label="{metricName(name)} in the coming hours"
            height={125}
            format={(value) => measure(value, live.metrics[name])}
            {times}
            isPartial={(at) => at > published}
            hatching="guessed"
            lines={[{ name: metricName(name), color: series(0), values }]}
          />
        </div>
      {/each}
    </div>
  </Card>
{/if}

<style>
  .columns {
    --column: 18rem;
    gap: 1.5rem;
  }
</style>
