<!-- @component Why here and why not there: each site's score, as the sum of its parts. -->
<script lang="ts">
  import { GREY, series } from '../lib/colors';
  import { number } from '../lib/format';
  import { live } from '../lib/live.svelte';
  import type { Candidate, DecisionRecord } from '../lib/types';
  import { measure, metricName } from '../lib/words';
  import Paged from '../parts/Paged.svelte';
  import Prose from '../parts/Prose.svelte';

  let { decision, size = 8 }: { decision: DecisionRecord; size?: number } = $props();
  const ORIGINS = { published: 'published', guessed: 'guessed', partlyGuessed: 'partly guessed' };
  const metrics = $derived(Object.keys(decision.weights));
  const full = $derived(Math.max(1, ...decision.candidates.map(({ score }) => score ?? 0)));

  function partsOf({ terms, stickiness, demand }: Candidate) {
    const weights = terms.reduce((sum, term) => sum + term.weight, 0) || 1;
    const parts = terms.map(({ metric, raw, expected, normalized, weight }) => ({
      text:
        `${metricName(metric)} ${measure(expected?.mean ?? raw, live.metrics[metric])}` +
        (expected ? ` over ${expected.hours} hours, ${ORIGINS[expected.origin]}` : ''),
      points: (normalized * weight) / weights,
      color: series(Math.max(metrics.indexOf(metric), 0)),
    }));
    if (demand) parts.push({ text: 'demand for power', points: demand, color: GREY });
    const text = decision.minGains ? 'minimum gains' : 'stickiness';
    return stickiness > 1e-6 ? [...parts, { text, points: stickiness, color: GREY }] : parts;
  }
</script>

<p><Prose text={decision.reason} /></p>
<ul class="row small muted" aria-label="Weights">
  {#each metrics as metric, index (metric)}
    <li>
      <span class="swatch" style:background={series(index)}></span>{metricName(metric)}, weight {number(
        decision.weights[metric],
      )}
    </li>
  {/each}
</ul>
<Paged items={decision.candidates} {size}>
  {#snippet children(rows)}
    <ol class="lines">
      {#each rows as candidate (`${candidate.target.site}/${candidate.target.backend}`)}
        {const { target, score, verdict, home, roomPrice } = $derived(candidate)}
        {const parts = $derived(partsOf(candidate))}
        <li class="candidate">
          <div>
            <b>{target.site}{target.backend === 'default' ? '' : `/${target.backend}`}</b>
            {#if verdict === 'Chosen'}<p class="small chosen">✓ chosen</p>{/if}
            {#if home}<p class="small muted">home</p>{/if}
          </div>
          <div class="stack tight small muted">
            {#if score !== null}
              <div class="bar">
                {#each parts as { points, color }, index (index)}
                  <span style:width="{(points / full) * 100}%" style:background={color}></span>
                {/each}
              </div>
              <p class="parts">
                {#each parts as { text, points }, index (index)}
                  <span>{text} <b>+{points.toFixed(3)}</b></span>
                {/each}
              </p>
            {/if}
            {#each candidate.rejections as { message }, index (index)}<p>
                <Prose text={message} />
              </p>{/each}
            {#each candidate.wishes ?? [] as text, index (index)}<p>
                Unmet preference: <Prose {text} />
              </p>{/each}
            {#each candidate.warnings ?? [] as text, index (index)}<p><Prose {text} /></p>{/each}
            {#if roomPrice != null}<p>
                The site is full. Capacity costs {roomPrice.toFixed(3)}.
              </p>{/if}
          </div>
          {#if score === null}<span class="small muted number">ruled out</span>
          {:else}<b class="number">{score.toFixed(3)}</b>{/if}
        </li>
      {/each}
    </ol>
  {/snippet}
</Paged>
{#if decision.others}
  <p class="small muted">
    Other sites: {Object.entries(decision.others)
      .map(
        ([reason, count]) => `${count} ${reason === 'suitable' ? reason : `ruled out (${reason})`}`,
      )
      .join(', ')}
  </p>
{/if}

<style>
  .candidate {
    display: grid;
    grid-template-columns: 6.5rem minmax(0, 1fr) auto;
    gap: 0.2rem 0.75rem;
    align-items: baseline;
  }
  .candidate > * {
    align-self: start;
  }
  .chosen {
    color: var(--accent);
    font-weight: 600;
  }
  .bar {
    display: flex;
    height: 1rem;
    margin-top: 0.25rem;
    overflow: hidden;
    border-radius: 5px;
    background: var(--soft);
  }
  .bar span {
    border-right: 2px solid var(--card);
    transition: width 0.5s;
  }
  .parts {
    display: flex;
    flex-wrap: wrap;
    column-gap: 1rem;
  }
  @media (max-width: 700px) {
    .candidate {
      grid-template-columns: 1fr auto;
    }
    .candidate > :nth-child(2) {
      grid-area: 2 / 1 / 3 / 3;
    }
  }
</style>
