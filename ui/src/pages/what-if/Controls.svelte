<!-- @component For each site: a switch that fails it, and a slider for a metric. -->
<script lang="ts">
  import { live } from '../../lib/live.svelte';
  import { valueOf } from '../../lib/sites';
  import type { Scenario } from '../../lib/types';
  import { measure, metricName, metricNames } from '../../lib/words';
  import Card from '../../parts/Card.svelte';
  import Choice from '../../parts/Choice.svelte';
  import Paged from '../../parts/Paged.svelte';
  import { setFailed, setMetric, settingOf } from './scenario';

  let { scenario, metric }: { scenario: Scenario; metric: string } = $props();
  const range = $derived(live.metrics[metric]);
  const { min = 0, max = 1 } = $derived(range ?? {});
  const step = $derived(10 ** Math.floor(Math.log10((max - min) / 100)));
</script>

<Card title="Scenario">
  {#snippet controls()}
    <Choice label="Metric" name="metric" options={metricNames(live.metrics)} value={metric} />
  {/snippet}
  <Paged items={live.sites} size={6}>
    {#snippet children(sites)}
      <ul class="lines">
        {#each sites as site (site.name)}
          {const { name } = $derived(site)}
          {const [real, set] = $derived([
            valueOf(site, metric),
            settingOf(scenario, name, metric)?.value,
          ])}
          {const isFailed = $derived(scenario.fail.includes(name))}
          <li>
            <div class="row apart">
              <span>
                <b>{name}</b>
                <span class="small muted">{measure(real, range)}</span>
                {#if set !== undefined}<b class="small">→ {measure(set, range)}</b>{/if}
              </span>
              <label class="inline">
                <input
                  type="checkbox"
                  aria-label="Fail {name}"
                  checked={isFailed}
                  onchange={(event) => setFailed(name, event.currentTarget.checked)}
                />
                Fail
              </label>
            </div>
            <input
              type="range"
              aria-label="{metricName(metric)} at {name}"
              {min}
              {max}
              {step}
              value={set ?? real ?? min}
              aria-valuetext={measure(set ?? real, range)}
              disabled={isFailed}
              oninput={(event) => setMetric(name, metric, event.currentTarget.valueAsNumber)}
            />
          </li>
        {/each}
      </ul>
    {/snippet}
  </Paged>
</Card>

<style>
  input[type='range'] {
    display: block;
    width: 100%;
    border: 0;
    background: none;
  }
</style>
