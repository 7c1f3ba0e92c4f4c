<script lang="ts">
  import Apply from '../actions/Apply.svelte';
  import { keyOf } from '../lib/api.svelte';
  import { count, number } from '../lib/format';
  import { live } from '../lib/live.svelte';
  import { links, route } from '../lib/route.svelte';
  import type { App } from '../lib/types';
  import AppTable from '../parts/AppTable.svelte';
  import Choice from '../parts/Choice.svelte';
  import Limits from '../parts/Limits.svelte';
  import Title from '../parts/Title.svelte';

  let isApplying = $state(false);
  const mayApply = $derived(!!live.user?.edit.length);
  const valuesOf = (read: (app: (typeof live.apps)[number]) => string) =>
    [...new Set(live.apps.map(read))].sort();

  function textOf(app: App) {
    const labels = Object.entries(app.labels).map((label) => label.join('='));
    return [keyOf(app), ...app.sites, ...app.addresses, ...labels].join(' ').toLowerCase();
  }

  const found = $derived.by(() => {
    const [namespace, site, phase] = ['namespace', 'site', 'state'].map(route.get);
    const words = route.get('q').toLowerCase().split(' ').filter(Boolean);
    return live.apps.filter(
      (app) =>
        (!namespace || app.namespace === namespace) &&
        (!site || app.sites.includes(site)) &&
        (!phase || [app.health.phase, app.health.state].includes(phase)) &&
        words.every((word) => textOf(app).includes(word)),
    );
  });
</script>

<Title text="Applications">
  {#snippet below()}
    <span role="status">
      {found.length < live.apps.length ? `${number(found.length)} of` : ''}
      {count(live.apps.length, 'application')}
    </span>
  {/snippet}
  {#if mayApply}<button class="primary" onclick={() => (isApplying = true)}>Apply…</button>{/if}
</Title>
<div class="card stack">
  <div class="row">
    <input
      type="search"
      aria-label="Search"
      placeholder="Search names, labels and addresses"
      value={route.get('q')}
      oninput={(event) => route.set({ q: event.currentTarget.value, page: '' })}
    />
    <Choice
      label="Namespace"
      name="namespace"
      none="all"
      options={valuesOf((app) => app.namespace)}
    />
    <Choice label="Site" name="site" none="all" options={live.sites.map((site) => site.name)} />
    <Choice
      label="State"
      name="state"
      none="all"
      options={[
        ...new Set(live.apps.map((app) => app.health.state)),
        ...valuesOf((app) => app.health.phase),
      ]}
    />
  </div>
  {#if found.length}
    <AppTable apps={found} />
  {:else if live.apps.length}
    <p class="empty">No application matches. <a href={links.apps}>Show all applications.</a></p>
  {:else if mayApply}
    <p class="empty">
      There are no applications yet. Write a manifest with <code>krakectl init</code>, and apply it
      here.
    </p>
  {:else}
    <p class="empty">There are no applications that you may list.</p>
  {/if}
  <Limits />
</div>
{#if isApplying}<Apply onclose={() => (isApplying = false)} />{/if}

<style>
  input {
    flex: 1 1 18rem;
  }
</style>
