<script lang="ts">
  import { live } from '../lib/live.svelte';
  import { remote } from '../lib/remote.svelte';
  import { route } from '../lib/route.svelte';
  import { flowsOf, isCutOff, metricOr, rank, valueOf } from '../lib/sites';
  import type { Simulation } from '../lib/types';
  import { measure, metricName } from '../lib/words';
  import RankedMap from '../map/RankedMap.svelte';
  import Card from '../parts/Card.svelte';
  import Command from '../parts/Command.svelte';
  import Limits from '../parts/Limits.svelte';
  import Loaded from '../parts/Loaded.svelte';
  import Title from '../parts/Title.svelte';
  import Controls from './what-if/Controls.svelte';
  import Outcome from './what-if/Outcome.svelte';
  import { commandOf, readScenario, setFailed, setMetric, settingOf } from './what-if/scenario';

  /** While a slider is dragged, the node is asked only when it rests for this long. */
  const REST_MILLIS = 120;
  const scenario = $derived(readScenario());
  const metric = $derived(metricOr(route.get('metric')));
  const answer = remote<Simulation>(
    () => ({ path: '/v1/simulate', body: scenario }),
    10,
    REST_MILLIS,
  );
  const changes = $derived(answer.error ? [] : (answer.value?.moves ?? []));
  const moves = $derived(changes.flatMap(({ from, to, job }) => (to ? { from, to, job } : [])));
  const flows = $derived(flowsOf(moves.map((move) => ({ ...move, isActive: true }))));
  const ranked = $derived(
    rank(
      metric,
      (site) => settingOf(scenario, site.name, metric)?.value ?? valueOf(site, metric),
      (site) => isCutOff(site) || scenario.fail.includes(site!.name),
    ),
  );
  const apps = $derived.by(() => {
    const after = new Map(live.appsAt);
    for (const { from, to } of moves.filter((move) => !move.job)) {
      if (from) after.set(from, Math.max((after.get(from) ?? 0) - 1, 0));
      after.set(to, (after.get(to) ?? 0) + 1);
    }
    return after;
  });
</script>

<Title text="What if">
  {#snippet below()}
    Fail a site or drag a metric. This changes nothing at the sites.
  {/snippet}
  <button onclick={() => route.set({ fail: [], set: [] })}>Reset</button>
</Title>
<div class="sides">
  <div class="card"><RankedMap {ranked} {metric} {flows} {apps} arcs="would move" /></div>
  <Controls {scenario} {metric} />
</div>
<Card title="What would happen">
  {#snippet controls()}<div class="row">
      {#each scenario.fail as site, index (index)}
        <button class="small" title="Take this back" onclick={() => setFailed(site, false)}>
          {site} fails ✕
        </button>
      {/each}
      {#each scenario.set as { site, metric, value }, index (index)}
        <button class="small" title="Take this back" onclick={() => setMetric(site, metric)}>
          {site}: {metricName(metric)}
          {measure(value, live.metrics[metric])} ✕
        </button>
      {/each}
    </div>{/snippet}
  <Limits />
  <Loaded from={answer}>
    {#snippet children(result)}<Outcome {result} />{/snippet}
  </Loaded>
  <Command text={commandOf(scenario)} />
</Card>
