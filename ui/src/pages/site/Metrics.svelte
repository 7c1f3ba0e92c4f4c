<!-- @component Each metric of a site: its value, age and source, and its hourly means. -->
<script lang="ts">
  import TimeChart from '../../charts/TimeChart.svelte';
  import { series } from '../../lib/colors';
  import { sentence } from '../../lib/format';
  import { ago, live } from '../../lib/live.svelte';
  import { remote } from '../../lib/remote.svelte';
  import { PERIODS, chosenPeriod, failureMarks, timesOf } from '../../lib/report';
  import type { Site, SiteHistory } from '../../lib/types';
  import { measure, metricName } from '../../lib/words';
  import Card from '../../parts/Card.svelte';
  import Choice from '../../parts/Choice.svelte';
  import NoRecords from '../../parts/NoRecords.svelte';
  import Tile from '../../parts/Tile.svelte';
  import Power from './Power.svelte';

  let { site }: { site: Site } = $props();
  const FIRST = ['load', 'price', 'carbon'];
  const SOURCES: Record<string, string> = {
    configuration: 'from the configuration',
    derived: 'derived from other metrics',
    backend: 'from the backend',
    pushed: 'pushed to the node',
  };
  const answer = remote<SiteHistory>(() => ({
    path: `/v1/report/sites/${site.name}?since=${chosenPeriod()}`,
  }));
  const history = $derived(answer.value?.times.length ? answer.value : undefined);
  const names = $derived(
    Object.keys({ ...site.metrics, ...history?.metrics })
      .filter((name) => !name.startsWith('power.'))
      .sort((a, b) => FIRST.indexOf(b) - FIRST.indexOf(a)),
  );

  /** A chart of a constant says nothing. */
  const varies = (values: (number | null)[] = []) =>
    new Set(values.flatMap((value) => value?.toPrecision(6) ?? [])).size > 1;

  function origin(name: string) {
    if (!site.metrics[name]) return 'not reported now';
    const { source, measuredAt } = site.metrics[name];
    const time = measuredAt ?? site.heardAt;
    return [SOURCES[source] ?? `from the source “${source}”`, time && ago(time)]
      .filter(Boolean)
      .join(', ');
  }
</script>

<Power {site} {history} />
<Card title="Metrics">
  {#snippet controls()}
    <Choice label="Period" name="since" options={PERIODS} value={chosenPeriod()} />
  {/snippet}
  {#if answer.error}<p class="note small">
      The history could not be read. {sentence(answer.error)}
    </p>{/if}
  <div class="columns">
    {#each names as name (name)}
      {const now = $derived(site.metrics[name])}
      <div class="stack tight">
        <Tile
          label={sentence(metricName(name))}
          value={measure(now?.value, live.metrics[name])}
          detail={origin(name)}
        />
        {#if now?.problem}<p class="note small">{sentence(now.problem)}</p>{/if}
        {#if history && varies(history.metrics[name])}
          <TimeChart
            label="{metricName(name)} over time"
            height={125}
            format={(value) => measure(value, live.metrics[name])}
            times={timesOf(history.times, history.until)}
            marks={failureMarks(history.failures)}
            lines={[{ name: metricName(name), color: series(0), values: history.metrics[name] }]}
          />
        {/if}
      </div>
    {:else}
      <p class="empty">
        No metric has arrived from this site. Check that its node runs and has sources.
      </p>
    {/each}
  </div>
  {#if answer.value && !history}<NoRecords />{/if}
</Card>

<style>
  .columns {
    --column: 18rem;
    gap: 1.5rem;
  }
</style>
