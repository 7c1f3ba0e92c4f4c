<!-- @component What was saved against a baseline. A loss is shown as clearly as a gain. -->
<script lang="ts">
  import { amountsOf, compared, saved, type Compared, type Quantity } from '../lib/report';
  import type { Figures } from '../lib/types';
  import Tile from './Tile.svelte';

  let {
    figures,
    baseline,
    quantity,
  }: { figures: Figures; baseline: Compared; quantity: Quantity } = $props();
  const amount = $derived(saved(figures, baseline, quantity.key));
  const other = $derived(amountsOf(figures, baseline)[quantity.key] ?? 0);
  const { text, tone } = $derived(compared(figures, baseline, quantity.key));
  const detail = $derived.by(() => {
    if (amount === null) return 'the sites reported no values';
    return `${tone ? `${text} than` : 'against'} ${quantity.format(other)}`;
  });
</script>

<Tile label="{quantity.name} saved" value={quantity.format(amount)} {detail} {tone} />
