<!-- @component The report for each application, namespace or site. -->
<script lang="ts">
  import { number, roughly, sentence } from '../../lib/format';
  import { BASELINES, CARBON, COST, ENERGY, chosenBaseline, saved } from '../../lib/report';
  import { links } from '../../lib/route.svelte';
  import type { Report } from '../../lib/types';
  import Card from '../../parts/Card.svelte';
  import Choice from '../../parts/Choice.svelte';
  import Column from '../../parts/Column.svelte';
  import Paged from '../../parts/Paged.svelte';
  import Table from '../../parts/Table.svelte';

  let { report, groups, by }: { report: Report; groups: Record<string, string>; by: string } =
    $props();
  const baseline = $derived(chosenBaseline());
  const linkTo = (name: string) =>
    ({
      app: `${links.apps}/${name}`,
      namespace: `${links.apps}?namespace=${name}`,
      site: links.site(name.split('/')[0]),
    })[report.by];
</script>

<Card title="In detail">
  {#snippet controls()}
    <div class="row">
      <Choice label="By" name="by" options={groups} value={by} />
      <Choice label="Against the" name="baseline" options={BASELINES} value={baseline} />
    </div>
  {/snippet}
  <Paged items={report.groups} size={20} name="page">
    {#snippet children(rows)}
      <Table {rows} key={(group) => group.name}>
        {#snippet columns(row)}
          <Column heading={sentence(groups[report.by])} {row}>
            <a class="name" href={linkTo(row.name)}>{row.name}</a>
          </Column>
          {#each [ENERGY, CARBON, COST] as { key, name, format } (key)}
            <Column heading={name} class="number" {row}>{format(row.actual[key])}</Column>
          {/each}
          {#each [CARBON, COST] as { key, name, format } (key)}
            <Column heading="{name} saved" class="number" {row}>
              <b>{format(saved(row, baseline, key))}</b>
            </Column>
          {/each}
          <Column heading="Core-hours" class="number" {row}>{roughly(row.coreHours, 1)}</Column>
          {#if report.total.gpuHours}
            <Column heading="GPU-hours" class="number" {row}>{roughly(row.gpuHours, 1)}</Column>
          {/if}
          <Column heading="Moves" class="number" {row}>{number(row.moves)}</Column>
        {/snippet}
      </Table>
    {/snippet}
  </Paged>
</Card>
