<!-- @component The map, and the ranking beside it. -->
<script lang="ts">
  import { isNamespace } from '../../lib/api.svelte';
  import { fullness, percentFull } from '../../lib/fullness';
  import { live } from '../../lib/live.svelte';
  import { links, route } from '../../lib/route.svelte';
  import { movesOf } from '../../lib/moves';
  import { flowsOf, guestsOf, lastHeard, metricOr, rank, stateOf } from '../../lib/sites';
  import type { Site } from '../../lib/types';
  import { metricName, metricNames } from '../../lib/words';
  import RankedMap from '../../map/RankedMap.svelte';
  import Card from '../../parts/Card.svelte';
  import Choice from '../../parts/Choice.svelte';
  import Full from '../../parts/Full.svelte';
  import Paged from '../../parts/Paged.svelte';
  import State from '../../parts/State.svelte';

  const RECENT_MOVES = 8;
  const metric = $derived(metricOr(route.get('metric')));
  const ranked = $derived(rank(metric));
  const underWay = $derived(
    live.apps.flatMap(movesOf).map((move) => ({ ...move, isActive: true })),
  );
  const recent = $derived(
    (live.summary?.moves ?? [])
      .slice(0, RECENT_MOVES)
      .filter((move) => live.now - Date.parse(move.at) < 3_600_000)
      .filter((move) => !underWay.some(({ from, to }) => from === move.from && to === move.to))
      .map((move) => ({ ...move, isActive: false })),
  );

  /** How full a site is, and the user's work there. Applications have their names if they are few. */
  function usage(site: Site) {
    const isFew = (live.appsAt.get(site.name) ?? 0) <= 4;
    const here = isFew ? live.apps.filter((app) => app.sites.includes(site.name)) : undefined;
    const names = here?.map((app) => (isNamespace(app) ? app.namespace : app.name)).join(', ');
    return [percentFull(fullness(site)), guestsOf(site.name, names)].filter(Boolean).join(' · ');
  }
</script>

<Card title="Sites">
  {#snippet controls()}
    <Choice label="Colour by" name="metric" options={metricNames(live.metrics)} value={metric} />
  {/snippet}
  <div class="split">
    <RankedMap
      {ranked}
      {metric}
      flows={flowsOf([...underWay, ...recent])}
      arcs="latest moves, dashed while under way"
    />
    <div class="stack">
      <Paged items={ranked} size={6}>
        {#snippet children(rows)}
          <ol class="lines" aria-label="Sites by {metricName(metric)}, best first">
            {#each rows as { site, text, color, share, isDown } (site.name)}
              <li>
                <div class={['row apart', { stale: isDown }]}>
                  <a class="name" href={links.site(site.name)}>{site.name}</a>
                  <span class="number">{text}</span>
                </div>
                <div class="meter">
                  <span style:width="{Math.max(share * 100, 1)}%" style:background={color}></span>
                </div>
                <div class="row apart small muted">
                  <span>
                    {#if !isDown}<Full share={fullness(site) ?? 0} />{/if}
                    {isDown ? lastHeard(site) : usage(site)}
                  </span>
                  {#if stateOf(site) !== 'Alive'}<State state={stateOf(site)} />{/if}
                </div>
              </li>
            {/each}
          </ol>
        {/snippet}
      </Paged>
    </div>
  </div>
</Card>

<style>
  .split {
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    gap: 1rem 1.5rem;
  }
  @media (min-width: 900px) {
    .split {
      grid-template-columns: minmax(0, 1fr) 14rem;
    }
  }
  .meter {
    margin: 0.2rem 0;
  }
</style>
