<!-- @component What the last seven days have saved or lost against each baseline. -->
<script lang="ts">
  import ReportChart from '../../charts/ReportChart.svelte';
  import { remote } from '../../lib/remote.svelte';
  import { BASELINES, CARBON, COST, compared, outOfReach, type Baseline } from '../../lib/report';
  import { links } from '../../lib/route.svelte';
  import type { Report } from '../../lib/types';
  import Card from '../../parts/Card.svelte';
  import Column from '../../parts/Column.svelte';
  import Loaded from '../../parts/Loaded.svelte';
  import NoRecords from '../../parts/NoRecords.svelte';
  import Table from '../../parts/Table.svelte';

  let { hasChart }: { hasChart: boolean } = $props();
  const answer = remote<Report>(() => ({ path: '/v1/report?since=7d&by=site' }));
  const baselines = Object.keys(BASELINES) as Baseline[];
</script>

<Card title="Saved">
  {#snippet controls()}<a class="small" href={links.savings}>Estimates for 7 days</a>{/snippet}
  <Loaded from={answer}>
    {#snippet children(report)}
      {#if report.groups.length}
        <Table rows={baselines} key={(baseline) => baseline}>
          {#snippet columns(row)}
            <Column heading="Against the" class="small" {row}>{BASELINES[row]}</Column>
            {#each [CARBON, COST] as { key, name } (key)}
              <Column heading={name} class="number" {row}>
                {const { text, tone } = $derived(compared(report, row, key))}
                <b class={tone}>{text}</b>
              </Column>
            {/each}
          {/snippet}
        </Table>
        {#if outOfReach(report)}<p class="small muted">{outOfReach(report)}</p>{/if}
        {#if hasChart}
          <ReportChart {report} quantity={CARBON} baselines={['average']} height={105} />
        {/if}
      {:else}
        <NoRecords />
      {/if}
    {/snippet}
  </Loaded>
</Card>

<style>
  .good {
    color: var(--accent);
  }
  .bad {
    color: var(--bad);
  }
</style>
