<!-- @component What the last seven days have saved. -->
<script lang="ts">
  import ReportChart from '../../charts/ReportChart.svelte';
  import { remote } from '../../lib/remote.svelte';
  import { BASELINES, CARBON, COST, chosenBaseline } from '../../lib/report';
  import { links } from '../../lib/route.svelte';
  import type { Report } from '../../lib/types';
  import Card from '../../parts/Card.svelte';
  import Choice from '../../parts/Choice.svelte';
  import Loaded from '../../parts/Loaded.svelte';
  import NoRecords from '../../parts/NoRecords.svelte';
  import Saved from '../../parts/Saved.svelte';

  const answer = remote<Report>(() => ({ path: '/v1/report?since=7d&by=site' }));
  const baseline = $derived(chosenBaseline());
</script>

<Card title="Saved">
  {#snippet controls()}
    <Choice label="Against the" name="baseline" options={BASELINES} value={baseline} />
  {/snippet}
  <Loaded from={answer}>
    {#snippet children(report)}
      {#if report.groups.length}
        <div class="columns tiles">
          <Saved figures={report.total} {baseline} quantity={CARBON} />
          <Saved figures={report.total} {baseline} quantity={COST} />
        </div>
        <ReportChart {report} quantity={CARBON} baselines={[baseline]} height={140} />
        <p class="small muted">
          Estimates for the last 7 days. <a href="{links.savings}?baseline={baseline}">
            See the full report.
          </a>
        </p>
      {:else}
        <NoRecords waitsFor={report.waitsFor} />
      {/if}
    {/snippet}
  </Loaded>
</Card>
