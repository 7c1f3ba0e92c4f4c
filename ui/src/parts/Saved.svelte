<!-- @component What was saved against a baseline. A loss is shown as clearly as a gain. -->
<script lang="ts">
  import { amountsOf, compared, saved, type Compared, type Quantity } from '../lib/report';
  import type { Report } from '../lib/types';
  import Tile from './Tile.svelte';

  let { report, baseline, quantity }: { report: Report; baseline: Compared; quantity: Quantity } =
    $props();
  const amount = $derived(saved(report.total, baseline, quantity.key));
  const other = $derived(amountsOf(report.total, baseline)[quantity.key] ?? 0);
  const { text, tone } = $derived(compared(report, baseline, quantity.key));
  const detail = $derived.by(() => {
    if (amount === null) return 'the sites reported no values';
    return `${tone ? `${text} than` : 'against'} ${quantity.format(other)}`;
  });
</script>

<Tile label="{quantity.name} saved" value={quantity.format(amount)} {detail} {tone} />
