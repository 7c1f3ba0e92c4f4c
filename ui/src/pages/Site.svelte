<script lang="ts">
  import SiteAction, { type Verb } from '../actions/SiteAction.svelte';
  import { live, mayOperate } from '../lib/live.svelte';
  import { links } from '../lib/route.svelte';
  import { isCutOff, lastHeard, stateOf } from '../lib/sites';
  import AppTable from '../parts/AppTable.svelte';
  import Card from '../parts/Card.svelte';
  import Limits from '../parts/Limits.svelte';
  import State from '../parts/State.svelte';
  import Title from '../parts/Title.svelte';
  import Backends from './site/Backends.svelte';
  import Coming from './site/Coming.svelte';
  import Jobs from './site/Jobs.svelte';
  import Metrics from './site/Metrics.svelte';
  import RoundTrips from './site/RoundTrips.svelte';

  let { name }: { name: string } = $props();
  const site = $derived(live.siteByName.get(name));
  const apps = $derived(
    live.apps.filter((app) =>
      app.copies.some((copy) => copy.site === name && copy.role !== 'deleting'),
    ),
  );
  let verb = $state<Verb>();
</script>

{#if site}
  {const { place, country } = $derived(site.location)}
  <Title text={name}>
    {#snippet below()}
      <State state={stateOf(site)} />
      <span>{[place, country, site.operator].filter(Boolean).join(' · ')}</span>
      {#each Object.entries(site.labels) as [key, value] (key)}<span class="chip">
          {key}={value}
        </span>{/each}
    {/snippet}
    <a class="button" href="{links.whatIf}?fail={name}">What if it fails?</a>
    {#if mayOperate(name)}
      <button onclick={() => (verb = site.cordoned ? 'Uncordon' : 'Cordon')}>
        {site.cordoned ? 'Uncordon…' : 'Cordon…'}
      </button>
      {#if !site.draining}<button onclick={() => (verb = 'Drain')}>Drain…</button>{/if}
    {/if}
  </Title>
  {#if isCutOff(site)}
    <p class="note bad">
      <b>{name} does not answer</b> ({lastHeard(site)}). The grey values are the last that arrived.
    </p>
  {/if}
  <div class={['stack', { stale: isCutOff(site) }]}>
    <Coming {site} />
    <Metrics {site} />
    <div class="columns">
      <Backends {site} />
      <RoundTrips {name} />
    </div>
  </div>
  <Card title="Applications">
    {#if apps.length}
      <AppTable {apps} size={20} />
    {:else}
      <p class="empty">
        None of your applications runs here. <a href={links.apps}>Open one to see why.</a>
      </p>
    {/if}
    <Limits />
  </Card>
  <Jobs {name} />
{:else}
  <Title text={name} />
  <p class="empty">
    The federation has no such site. <a href={links.sites}>Show all sites.</a>
  </p>
{/if}
{#if verb}<SiteAction site={name} {verb} onclose={() => (verb = undefined)} />{/if}
