<!-- @component The Jobs of one namespace. -->
<script lang="ts">
  import { count, number } from '../lib/format';
  import { STATES, inOrder, jobsPath, stateOf } from '../lib/jobs';
  import { live } from '../lib/live.svelte';
  import { remote } from '../lib/remote.svelte';
  import { links, route } from '../lib/route.svelte';
  import { isSilent } from '../lib/sites';
  import type { JobRow } from '../lib/types';
  import Choice from '../parts/Choice.svelte';
  import Loaded from '../parts/Loaded.svelte';
  import Paged from '../parts/Paged.svelte';
  import Title from '../parts/Title.svelte';
  import Rows from './jobs/Rows.svelte';

  let { namespace }: { namespace: string } = $props();
  const answer = remote<JobRow[]>(() => ({ path: jobsPath(namespace) }), 3);
  const all = $derived(inOrder(answer.value ?? []));
  const census = $derived(
    STATES.flatMap((state) => {
      const size = all.filter((row) => stateOf(row, isSilent) === state).length;
      return size ? `${number(size)} ${state.toLowerCase()}` : [];
    }),
  );
  const found = $derived.by(() => {
    const [text, site, state] = ['q', 'site', 'state'].map(route.get);
    const word = text.trim().toLowerCase();
    return all.filter(
      (row) =>
        (!site || row.sites.includes(site)) &&
        (!state || stateOf(row, isSilent) === state) &&
        row.name.toLowerCase().includes(word),
    );
  });
</script>

<Title text="Jobs of {namespace}">
  {#snippet below()}
    {#if all.length}<span>{count(all.length, 'Job')}: {census.join(', ')}</span>{/if}
  {/snippet}
</Title>
<div class="card stack">
  <div class="row">
    <input
      type="search"
      aria-label="Search"
      placeholder="Search names"
      value={route.get('q')}
      oninput={(event) => route.set({ q: event.currentTarget.value, page: '' })}
    />
    <Choice label="Site" name="site" none="all" options={live.sites.map((site) => site.name)} />
    <Choice label="State" name="state" none="all" options={STATES} />
  </div>
  <Loaded from={answer}>
    {#if found.length}
      <Paged items={found} size={20} name="page">
        {#snippet children(rows)}<Rows {namespace} {rows} />{/snippet}
      </Paged>
    {:else if all.length}
      <p class="empty">No Job matches. <a href={links.jobsOf(namespace)}>Show all Jobs.</a></p>
    {:else}
      <p class="empty">This namespace has no Jobs.</p>
    {/if}
  </Loaded>
</div>

<style>
  input {
    flex: 1 1 18rem;
  }
</style>
