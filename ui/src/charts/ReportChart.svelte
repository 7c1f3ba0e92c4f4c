<!-- @component One quantity of a report over time, with baselines, moves and failures. -->
<script lang="ts">
  import { series } from '../lib/colors';
  import { BASELINES, marksOf, timesOf, type Quantity, type Baseline } from '../lib/report';
  import type { Report } from '../lib/types';
  import TimeChart from './TimeChart.svelte';

  interface Props {
    report: Report;
    quantity: Quantity;
    baselines: Baseline[];
    height?: number;
  }
  let { report, quantity, baselines, height }: Props = $props();
  const { key, name, format } = $derived(quantity);
  // The hour that is still running has used less than a whole one, which would look like a drop.
  const hours = $derived(report.series.length > 1 ? report.series.slice(0, -1) : report.series);
  const lines = $derived([
    { name: 'actual', color: series(0), values: hours.map((hour) => hour.actual[key]) },
    ...baselines.map((baseline, index) => ({
      name: BASELINES[baseline],
      color: series(index + 1),
      values: hours.map((hour) => hour.baselines[baseline][key]),
    })),
  ]);
  const times = $derived(
    timesOf(
      report.series.map((hour) => hour.time),
      report.until,
    ),
  );
  const isPartial = (at: number) =>
    hours[at].hoursWithoutData > 0 ||
    (key === 'carbonGrams' && hours[at].hoursWithoutCarbon > 0) ||
    (key === 'cost' && hours[at].hoursWithoutPrice > 0);
</script>

<div class="stack tight">
  <h3>{name} in {report.series.length > 1 ? 'each completed hour' : 'this hour so far'}</h3>
  <TimeChart
    label="{name} over time"
    {times}
    {lines}
    {format}
    {height}
    {isPartial}
    marks={marksOf(report)}
  />
</div>
