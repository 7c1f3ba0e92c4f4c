<!-- @component What was saved against a baseline. A loss is shown as clearly as a gain. -->
<script lang="ts">
  import { number } from '../lib/format';
  import { amountsOf, saved, type Compared, type Quantity } from '../lib/report';
  import type { Figures } from '../lib/types';
  import Tile from './Tile.svelte';

  let {
    figures,
    baseline,
    quantity,
  }: { figures: Figures; baseline: Compared; quantity: Quantity } = $props();
  const amount = $derived(saved(figures, baseline, quantity.key));
  const other = $derived(amountsOf(figures, baseline)[quantity.key] ?? 0);
  const percent = $derived(other > 0 ? Math.round(((amount ?? 0) / other) * 1000) / 10 : 0);
  const detail = $derived.by(() => {
    if (amount === null) return 'the sites reported no values';
    const base = quantity.format(other);
    if (!percent) return `against ${base}`;
    return `${number(Math.abs(percent))} % ${percent > 0 ? 'less' : 'more'} than ${base}`;
  });
</script>

<Tile
  label="{quantity.name} saved"
  value={quantity.format(amount)}
  {detail}
  tone={percent > 0 ? 'good' : percent < 0 ? 'bad' : undefined}
/>
