<!-- @component The map of ranked sites, with its legend. -->
<script lang="ts">
  import { GRADIENT } from '../lib/colors';
  import { live } from '../lib/live.svelte';
  import { hasPlace, pinsOf, type Ranked } from '../lib/sites';
  import { measure } from '../lib/words';
  import Full from '../parts/Full.svelte';
  import SiteMap, { type Flow } from './Map.svelte';

  interface Props {
    ranked: Ranked[];
    metric: string;
    flows: Flow[];
    /** What the arcs stand for. */
    arcs: string;
    /** The number of applications at each site, if it is not the present one. */
    apps?: Map<string, number>;
  }
  let { ranked, metric, flows, arcs, apps }: Props = $props();
  /** More arcs than this hide the sites. */
  const ARCS = 12;
  const range = $derived(live.metrics[metric]);
  const pins = $derived(pinsOf(ranked, apps));
  const placeless = $derived(ranked.map(({ site }) => site).filter((site) => !hasPlace(site)));
</script>

<div class="stack tight">
  {#if pins.length}
    <SiteMap
      {pins}
      flows={flows.toSorted((a, b) => +b.isActive - +a.isActive || b.size - a.size).slice(0, ARCS)}
    />
    <ul class="row small muted">
      {#if range}
        {const { min, max, lowerIsBetter } = $derived(range)}
        <li>
          {measure(lowerIsBetter ? min : max, range)}
          <span class="meter" style:background={GRADIENT}></span>
          {measure(lowerIsBetter ? max : min, range)}
        </li>
      {/if}
      <li><span class="ring">n</span> applications{apps ? '' : ' and Jobs'}</li>
      {#if !apps}<li><Full share={0.7} /> how full</li>{/if}
      <li>
        <b class="arrow">→</b>
        {arcs}{flows.length > ARCS ? `; the ${ARCS} largest of ${flows.length} routes` : ''}
      </li>
    </ul>
  {/if}
  {#if placeless.length}
    <p class={pins.length ? 'small muted' : 'empty'}>
      Not on the map: {placeless.map((site) => site.name).join(', ')}. Set the latitude and the
      longitude in the configuration of each node.
    </p>
  {/if}
</div>

<style>
  ul {
    column-gap: 1.25rem;
  }
  li {
    display: flex;
    align-items: center;
    gap: 0.4rem;
  }
  .meter {
    width: 5rem;
  }
  .ring {
    width: 1.3rem;
    font-size: 0.7rem;
    line-height: calc(1.3rem - 4px);
    text-align: center;
    border: 2px solid var(--edge);
    border-radius: 50%;
  }
  .arrow {
    color: var(--busy);
  }
</style>
