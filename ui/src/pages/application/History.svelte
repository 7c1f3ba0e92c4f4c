<!-- @component The sites, carbon and cost of an application over time. -->
<script lang="ts">
  import ReportChart from '../../charts/ReportChart.svelte';
  import Stays from '../../charts/Stays.svelte';
  import { remote } from '../../lib/remote.svelte';
  import { CARBON, COST, PERIODS, chosenPeriod } from '../../lib/report';
  import type { App, Report } from '../../lib/types';
  import Card from '../../parts/Card.svelte';
  import Choice from '../../parts/Choice.svelte';
  import Loaded from '../../parts/Loaded.svelte';
  import NoRecords from '../../parts/NoRecords.svelte';

  let { app }: { app: App } = $props();
  const answer = remote<Report>(() => ({
    path: `/v1/report?since=${chosenPeriod()}&namespace=${app.namespace}&app=${app.name}`,
  }));
</script>

<Card title="Over time">
  {#snippet controls()}
    <Choice label="Period" name="since" options={PERIODS} value={chosenPeriod()} />
  {/snippet}
  <Loaded from={answer}>
    {#snippet children(report)}
      {#if report.groups.length}
        <Stays {report} />
        <div class="columns">
          <ReportChart {report} quantity={CARBON} baselines={['average']} />
          <ReportChart {report} quantity={COST} baselines={['average']} />
        </div>
        <p class="small muted">
          Estimated total: {CARBON.format(report.total.actual.carbonGrams)} of CO₂e, and
          {COST.format(report.total.actual.cost)} for power.
        </p>
      {:else}
        <NoRecords />
      {/if}
    {/snippet}
  </Loaded>
</Card>
