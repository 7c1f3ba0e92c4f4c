<script lang="ts">
  import { count, number } from '../lib/format';
  import { fullness, percentFull } from '../lib/fullness';
  import { live } from '../lib/live.svelte';
  import { links } from '../lib/route.svelte';
  import { isCutOff, lastHeard, stateOf } from '../lib/sites';
  import type { Site } from '../lib/types';
  import Column from '../parts/Column.svelte';
  import Paged from '../parts/Paged.svelte';
  import State from '../parts/State.svelte';
  import Table from '../parts/Table.svelte';
  import Title from '../parts/Title.svelte';

  const { groups, votes, leads } = $derived(live.summary!.federation);
  const isWell = (site: Site) => stateOf(site) === 'Alive';
  const sites = $derived(live.sites.toSorted((a, b) => +isWell(a) - +isWell(b)));
  const versions = $derived(new Set(live.sites.flatMap((site) => site.version ?? [])));
  const gatewaysOf = (site: Site) => site.backends.flatMap((backend) => backend.gateway ?? []);

  function gateways(site: Site) {
    const all = gatewaysOf(site);
    if (!all.length) return 'none';
    if (isCutOff(site)) return 'unknown';
    const silent = all.filter((gateway) => gateway.silent).length;
    return silent ? `${silent} of ${all.length} silent` : `${all.length} running`;
  }

  function certificates(site: Site) {
    const sum = (key: 'certificates' | 'failingCertificates') =>
      gatewaysOf(site).reduce((sum, gateway) => sum + gateway[key], 0);
    const [all, failing] = [sum('certificates'), sum('failingCertificates')];
    return failing ? `${failing} of ${all} failing` : all ? `${all} valid` : 'none';
  }
</script>

<Title text="Sites">
  {#snippet below()}
    {count(sites.length, 'site')}{versions.size > 1 ? `, with ${versions.size} versions` : ''}. The
    catalog has {count(groups, 'group')}, and each needs a quorum of its voters.
  {/snippet}
</Title>
<div class="card stack">
  <Paged items={sites} name="page">
    {#snippet children(rows)}
      <Table {rows} key={(site) => site.name}>
        {#snippet columns(row)}
          <Column heading="Site" {row}>
            <a class="name" href={links.site(row.name)}>{row.name}</a>
          </Column>
          <Column heading="State" {row}>
            <State state={stateOf(row)} />
            {#if isCutOff(row)}<p class="small">{lastHeard(row)}</p>{/if}
          </Column>
          <Column heading="Backends" {row}>
            {#each row.backends as { name, platform } (name)}
              <p>{platform ?? 'not told'}{name === 'default' ? '' : ` (${name})`}</p>
            {:else}
              none
            {/each}
          </Column>
          <Column heading="Applications" {row}>
            {number(live.appsAt.get(row.name) ?? 0)}
          </Column>
          <Column heading="Capacity" {row}>
            {(!isCutOff(row) && percentFull(fullness(row))) || 'unknown'}
          </Column>
          <Column heading="Version" {row}>{row.version ?? 'unknown'}</Column>
          <Column heading="Votes in" {row}>
            {count(votes[row.name] ?? 0, 'group')}
          </Column>
          <Column heading="Leads" {row}>{leads[row.name] ?? 0}</Column>
          <Column heading="Gateways" {row}>{gateways(row)}</Column>
          <Column heading="Certificates" {row}>{certificates(row)}</Column>
        {/snippet}
      </Table>
    {/snippet}
  </Paged>
</div>

<style>
  .card :global(td),
  .card p {
    white-space: nowrap;
  }
</style>
