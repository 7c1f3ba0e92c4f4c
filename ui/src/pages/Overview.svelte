<script lang="ts">
  import { count, number, sentence } from '../lib/format';
  import { live } from '../lib/live.svelte';
  import { links } from '../lib/route.svelte';
  import { isCutOff } from '../lib/sites';
  import Card from '../parts/Card.svelte';
  import Jobs from '../parts/Jobs.svelte';
  import Paged from '../parts/Paged.svelte';
  import Prose from '../parts/Prose.svelte';
  import Title from '../parts/Title.svelte';
  import Moves from './overview/Moves.svelte';
  import SavedCard from './overview/SavedCard.svelte';
  import Sites from './overview/Sites.svelte';

  const TROUBLE = ['Failed', 'Lost', 'Unplaceable', 'Degraded', 'StartedWithoutData'];
  const findings = $derived(live.summary?.findings ?? []);
  const inPhase = (...phases: string[]) =>
    live.apps.filter((app) => phases.includes(app.phase)).length;
  const troubled = $derived(
    TROUBLE.map((phase) => ({ phase, size: inPhase(phase) })).filter(({ size }) => size),
  );

  const health = $derived.by(() => {
    const [sites, apps] = [live.sites.length, live.apps.length];
    const up = live.sites.filter((site) => !isCutOff(site)).length;
    const running = inPhase('Running', 'Moving');
    const some = (part: number, all: number, noun: string) =>
      (part === all ? '' : `${number(part)} of `) +
      `${count(all, noun)} ${part === 1 ? 'is' : 'are'}`;
    const ofApps = apps
      ? `${some(running, apps, 'application')} running`
      : 'ready for applications';
    const isWell = up === sites && !findings.length && !troubled.length;
    const facts = `${some(up, sites, 'site')} up, and ${ofApps}.`;
    const { isolated, servedBy } = live.summary!.federation;
    if (live.problem) return `Last known: ${facts}`;
    if (isolated) return `As ${servedBy} sees it, ${facts}`;
    return isWell ? `All is well: ${facts}` : facts;
  });
</script>

<Title text={health} tab="Overview" />
{#if findings.length || troubled.length}
  <Card title="Needs attention">
    <Paged items={findings} size={4}>
      {#snippet children(rows)}
        <ul class="stack tight">
          {#each rows as { problem, help }, index (index)}
            <li class="note">
              <b><Prose text={problem} /></b>
              <p class="small"><Prose text={sentence(help)} /></p>
            </li>
          {/each}
          {#each troubled as { phase, size } (phase)}
            <li class="note bad">
              <a href="{links.apps}?state={phase}">{count(size, 'application')}</a>
              {size === 1 ? 'is' : 'are'} in the state <b>{phase}</b>.
            </li>
          {/each}
        </ul>
      {/snippet}
    </Paged>
  </Card>
{/if}
<div class="stack board">
  <Sites />
  <div class="columns"><SavedCard /><Moves /></div>
</div>
<Jobs apps={live.apps} named />

<style>
  @media (min-width: 1300px) {
    .board {
      grid-template-columns: minmax(0, 1fr) 26rem;
      --map-height: 72vh;
    }
  }
</style>
