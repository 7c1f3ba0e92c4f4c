<!-- @component When a Job that may wait runs, on the curves of its site, and what that saves. -->
<script lang="ts">
  import TimeChart from '../../charts/TimeChart.svelte';
  import { series } from '../../lib/colors';
  import { curveOf } from '../../lib/curve';
  import { count, duration, moment } from '../../lib/format';
  import { live } from '../../lib/live.svelte';
  import { remote } from '../../lib/remote.svelte';
  import type { JobStatus, SiteHistory } from '../../lib/types';
  import { measure, metricName } from '../../lib/words';
  import Card from '../../parts/Card.svelte';
  import Prose from '../../parts/Prose.svelte';

  let { plan, weights }: { plan: JobStatus; weights: Record<string, number> } = $props();
  const history = remote<SiteHistory>(() => ({
    path: `/v1/report/sites/${plan.site}?since=8d`,
  }));
  const window = $derived([plan.submitted, plan.deadline].map(Date.parse));
  const runs = $derived((plan.hours ?? []).map((run) => run.map(Date.parse)));
  const start = $derived(Date.parse(plan.start));
  const curves = $derived(
    Object.entries(live.siteByName.get(plan.site)?.metrics ?? {}).flatMap(([name, reading]) => {
      const curve = curveOf(name, reading, history.value, window);
      return curve ? [{ name, ...curve }] : [];
    }),
  );
  const weighed = $derived(curves.filter(({ name }) => weights[name]));

  function tense([from, to]: number[]) {
    if (to <= live.now) return 'past';
    return from <= live.now && plan.state === 'Started' ? 'now' : 'planned';
  }
</script>

<Card title="Hours">
  <dl class="facts">
    {#if runs.length}
      <dt>Runs</dt>
      <dd>
        {#each runs as run, index (index)}
          <p>
            {moment(run[0])}, for {duration(run[1] - run[0])}
            <span class="chip">{tense(run)}</span>
          </p>
        {/each}
      </dd>
    {:else}
      <dt>Start</dt>
      <dd>{moment(start)}</dd>
    {/if}
    {#if plan.pauses}
      <dt>So far</dt>
      <dd>{count(plan.pauses, 'pause')}</dd>
    {/if}
    <dt>Deadline</dt>
    <dd>
      {moment(window[1])}
      {#if plan.late}<span class="chip">late</span>{/if}
    </dd>
    {#if plan.saves?.length}
      <dt>Saves</dt>
      <dd>
        <Prose text={plan.saves.join(', ')} />
        {#if plan.guessed}<span class="chip">guessed</span>{/if}
      </dd>
    {/if}
  </dl>
  {#each weighed.length ? weighed : curves as { name, times, values, known } (name)}
    <div class="stack tight">
      <p class="small muted"><b>{metricName(name)}</b> at {plan.site}</p>
      <TimeChart
        label="{metricName(name)} in the hours of the Job"
        format={(value) => measure(value, live.metrics[name])}
        {times}
        isPartial={(at) => at >= known}
        hatching="guessed or missing"
        lines={[{ name: metricName(name), color: series(0), values }]}
        spans={runs.length ? runs : [[start, start]]}
        spanned={runs.length ? 'the Job runs' : 'the Job starts'}
        now={live.now}
      />
    </div>
  {:else}
    <p class="small muted">{plan.site} reports no forecast.</p>
  {/each}
</Card>
