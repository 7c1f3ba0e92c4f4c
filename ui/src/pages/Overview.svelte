<script lang="ts">
  import { calm, census, headed } from '../lib/health';
  import { live } from '../lib/live.svelte';
  import { isCutOff } from '../lib/sites';
  import { plain } from '../lib/words';
  import FindingNote from '../parts/FindingNote.svelte';
  import Jobs from '../parts/Jobs.svelte';
  import Paged from '../parts/Paged.svelte';
  import Title from '../parts/Title.svelte';
  import JobCounts from './overview/JobCounts.svelte';
  import Moves from './overview/Moves.svelte';
  import SavedCard from './overview/SavedCard.svelte';
  import Sites from './overview/Sites.svelte';

  const [worst, ...others] = $derived(live.troubles);
  const up = $derived(live.sites.filter((site) => !isCutOff(site)).length);
  const facts = $derived(census(up, live.sites.length, live.apps));
  const [problem, rest] = $derived(headed(worst?.problem ?? `${calm(live.apps)}: ${facts}`));
  const headline = $derived(plain(problem).replaceAll('`', ''));
  const offline = $derived(`The node of ${live.summary?.federation.servedBy} does not answer`);
  let above = $state(0);
</script>

<div class="stack" bind:clientHeight={above}>
  <Title text={live.problem ? offline : headline} tab="Overview">
    {#if live.problem}<p class="muted">Last known: {headline}</p>
    {:else if worst}<p class="muted">{facts}</p>{/if}
  </Title>
  {#if worst}
    <section class="stack tight" aria-label="Needs attention">
      <FindingNote finding={worst} text={rest} />
      <Paged items={others} size={3}>
        {#snippet children(rows)}
          {#each rows as finding, index (index)}<FindingNote {finding} />{/each}
        {/snippet}
      </Paged>
    </section>
  {/if}
</div>
<div class="stack board" style:--above="{above}px">
  <Sites />
  <div class="columns"><SavedCard hasChart={!worst} /><Moves /></div>
</div>
<JobCounts />
<Jobs apps={live.apps} named />

<style>
  @media (min-width: 1300px) {
    .board {
      grid-template-columns: minmax(0, 1fr) 26rem;
      /* The map takes the height that the headline, the findings and the frames leave. */
      --map-height: calc(100dvh - var(--above) - 18.5rem);
    }
  }
</style>
