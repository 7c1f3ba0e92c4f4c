<script lang="ts">
  import ReportChart from '../charts/ReportChart.svelte';
  import { messageOf, send } from '../lib/api.svelte';
  import { count, number, roughly, sentence } from '../lib/format';
  import { chartTime } from '../lib/live.svelte';
  import { remote } from '../lib/remote.svelte';
  import {
    BASELINES,
    CARBON,
    COST,
    ENERGY,
    PERIODS,
    chosen,
    chosenPeriod,
    outOfReach,
    saved,
    type Baseline,
  } from '../lib/report';
  import type { Report } from '../lib/types';
  import Card from '../parts/Card.svelte';
  import Choice from '../parts/Choice.svelte';
  import Command from '../parts/Command.svelte';
  import Limits from '../parts/Limits.svelte';
  import Loaded from '../parts/Loaded.svelte';
  import NoRecords from '../parts/NoRecords.svelte';
  import Saved from '../parts/Saved.svelte';
  import Tile from '../parts/Tile.svelte';
  import Title from '../parts/Title.svelte';
  import Groups from './savings/Groups.svelte';

  const GROUPS = { app: 'application', namespace: 'namespace', site: 'site' };
  const MEANINGS: Record<Baseline, string> = {
    average: 'What choosing the sites was worth.',
    first: 'What the moves after the first choice were worth.',
    best: 'What moving was worth. It can be negative.',
  };
  const baselines = Object.keys(BASELINES) as Baseline[];
  const [since, by] = $derived([chosenPeriod(), chosen('by', GROUPS, 'app')]);
  const path = $derived(`/v1/report?since=${since}&by=${by}`);
  const answer = remote<Report>(() => ({ path }));
  let error = $state('');

  async function download() {
    error = '';
    const href = URL.createObjectURL(await (await send(`${path}&format=csv`)).blob());
    Object.assign(document.createElement('a'), {
      href,
      download: `krake-${since}-by-${by}.csv`,
    }).click();
    URL.revokeObjectURL(href);
  }

  const gapsOf = ({ total }: Report) =>
    Object.entries({
      data: total.hoursWithoutData,
      'a carbon intensity': total.hoursWithoutCarbon,
      'a price': total.hoursWithoutPrice,
    })
      .filter(([, hours]) => hours > 0)
      .map(([what, hours]) => `${roughly(hours, 1)} without ${what}`);
</script>

<Title text="Savings">
  {#snippet below()}
    All figures are estimates, from the requests of scheduled pods and each hour's values.
  {/snippet}
  <Choice label="Period" name="since" options={PERIODS} value={since} />
  <button onclick={() => download().catch((failure) => (error = messageOf(failure)))}>
    Download CSV
  </button>
</Title>
{#if error}<p class="note bad" role="alert">{sentence(error)}</p>{/if}
<Limits />
<Loaded from={answer}>
  {#snippet children(report)}
    {const { total } = $derived(report)}
    {#if report.groups.length}
      <Card title="Used since {chartTime(Date.parse(report.since))}">
        <div class="columns tiles">
          <Tile
            label="Energy"
            value={ENERGY.format(total.actual.energyKwh)}
            detail="with cooling and other overhead"
          />
          <Tile
            label="Carbon"
            value={CARBON.format(total.actual.carbonGrams)}
            detail="CO₂e of that energy"
          />
          <Tile label="Cost" value={COST.format(total.actual.cost)} detail="of that energy" />
          <Tile
            label="Moves"
            value={number(total.moves)}
            detail={count(report.failures.length, 'site failure')}
          />
        </div>
        {#if gapsOf(report).length}
          <p class="note small">
            These application-hours are left out, and are not counted as zero: {gapsOf(report).join(
              ', ',
            )}.
          </p>
        {/if}
      </Card>
      <div class="columns thirds">
        {#each baselines as baseline (baseline)}
          <Card title="Against the {BASELINES[baseline]}">
            <div class="columns tiles">
              <Saved {report} {baseline} quantity={CARBON} />
              <Saved {report} {baseline} quantity={COST} />
            </div>
            <p class="small muted">
              {(baseline === 'best' && outOfReach(report)) || MEANINGS[baseline]}
            </p>
          </Card>
        {/each}
      </div>
      {#if [CARBON, COST].some(({ key }) => Math.abs(saved(total, 'withoutWaiting', key) ?? 0) > 1e-9)}
        <Card title="Of that, by Jobs that waited">
          <div class="columns tiles">
            <Saved {report} baseline="withoutWaiting" quantity={CARBON} />
            <Saved {report} baseline="withoutWaiting" quantity={COST} />
          </div>
          <p class="small muted">Against a start at once, at the same sites.</p>
        </Card>
      {/if}
      <Card title="Over time">
        {#if report.hourSeconds < 3600}<p class="small muted">
            In this testnet, {number(report.hourSeconds)} s count as one hour.
          </p>{/if}
        <ReportChart {report} quantity={CARBON} {baselines} height={230} />
        <ReportChart {report} quantity={COST} {baselines} />
        <ReportChart {report} quantity={ENERGY} baselines={[]} height={130} />
      </Card>
      <Groups {report} groups={GROUPS} {by} />
    {:else}
      <NoRecords />
    {/if}
  {/snippet}
</Loaded>
<Command text="krakectl report --since {since} --by {by}" />
