<!-- @component The result of a simulation, in numbers and application by application. -->
<script lang="ts">
  import { keyOf } from '../../lib/api.svelte';
  import { count, euros, grams, number, type Amount } from '../../lib/format';
  import type { Change, Simulation } from '../../lib/types';
  import AppLink from '../../parts/AppLink.svelte';
  import JobLink from '../../parts/JobLink.svelte';
  import Paged from '../../parts/Paged.svelte';
  import Prose from '../../parts/Prose.svelte';
  import State from '../../parts/State.svelte';
  import Tile from '../../parts/Tile.svelte';

  let { result }: { result: Simulation } = $props();
  const { moves, unplaced } = $derived(result);
  /** An application at several sites has a change for each copy, and an array for each part. */
  const distinct = (changes: Change[]) =>
    number(new Set(changes.map((change) => `${change.job} ${keyOf(change)}`)).size);
  const jobs = $derived(result.jobs ? ` and ${count(result.jobs, 'Job')}` : '');

  function change(key: keyof Simulation['before'], format: Amount) {
    const [before, after] = [result.before[key], result.after[key]];
    if (result.unknown && !before && !after) return { value: 'no data', detail: '' };
    return {
      value: `${after > before ? '+' : ''}${format(after - before)}`,
      detail: `estimated, from ${format(before)} to ${format(after)}`,
      tone: after > before ? ('bad' as const) : after < before ? ('good' as const) : undefined,
    };
  }
</script>

<div class="columns tiles" role="status">
  <Tile
    label="Would move"
    value={distinct(moves)}
    detail="of {count(result.applications, 'application')}{jobs}"
  />
  <Tile
    label="Would find no place"
    value={distinct(unplaced)}
    tone={unplaced.length ? 'bad' : undefined}
    detail="or would wait for their site"
  />
  <Tile label="Change of carbon an hour" {...change('carbonGramsPerHour', grams)} />
  <Tile label="Change of cost an hour" {...change('costPerHour', euros)} />
</div>
{#if result.unknown}
  <p class="note small">
    The estimates leave out {number(result.unknown)} of them, because a site lacks a value.
  </p>
{/if}
<Paged items={[...unplaced.map((app) => ({ ...app, to: '' })), ...moves]} size={10}>
  {#snippet children(rows)}
    <ul class="lines">
      {#each rows as app, index (index)}
        <li>
          {#if app.job}Job <JobLink namespace={app.namespace} name={app.name} />{:else}<AppLink
              {app}
            />{/if}
          {app.from ?? 'no site'} →
          {#if app.to}<b>{app.to}</b>{:else}<State state="Unplaceable" />{/if}
          <p class="small muted"><Prose text={app.reason} /></p>
        </li>
      {:else}
        <li class="empty">
          Nothing would move. Fail a site that runs applications, or drag its slider.
        </li>
      {/each}
    </ul>
  {/snippet}
</Paged>
