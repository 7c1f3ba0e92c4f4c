<!-- @component Applications, a page at a time. -->
<script lang="ts">
  import { keyOf } from '../lib/api.svelte';
  import { addresses } from '../lib/format';
  import { ago, live } from '../lib/live.svelte';
  import { isCutOff, lastHeard } from '../lib/sites';
  import type { App } from '../lib/types';
  import AppLink from './AppLink.svelte';
  import AppSites from './AppSites.svelte';
  import AppState from './AppState.svelte';
  import Column from './Column.svelte';
  import Paged from './Paged.svelte';
  import Prose from './Prose.svelte';
  import Table from './Table.svelte';

  let { apps, size }: { apps: App[]; size?: number } = $props();
  const siteOf = (app: App) => live.siteByName.get(app.several ? '' : app.sites[0]);
</script>

<Paged items={apps} {size} name="page">
  {#snippet children(rows)}
    <Table {rows} key={keyOf} isStale={(app) => isCutOff(siteOf(app))}>
      {#snippet columns(row)}
        <Column heading="Application" {row}>
          <AppLink app={row} />
          {#if row.loss !== null}<p class="small">It has started without its data.</p>{/if}
          {#if row.standbyTrouble}<p class="small">Its standby is not current.</p>{/if}
          {#if row.transfer}<p class="small muted"><Prose text={row.transfer.activity} /></p>{/if}
          {const cause = $derived(row.health.cause)}
          {#if cause && row.loss === null && !row.transfer}<p class="small muted">
              <Prose text={cause} />
            </p>{/if}
        </Column>
        <Column heading="State" {row}><AppState app={row} /></Column>
        <Column heading="Site" {row}>
          {const site = $derived(siteOf(row))}
          <AppSites app={row} most={3} />
          {#if row.pin}<span class="chip">pinned</span>{/if}
          {#if row.standby?.capturedAt}<p class="small muted">
              standby at {row.standby.site}, {ago(row.standby.capturedAt)}
            </p>{/if}
          {#if site && isCutOff(site)}<p class="small">{lastHeard(site)}</p>{/if}
        </Column>
        <Column heading="Ready" class="wide-only" {row}>{row.ready ?? '–'}</Column>
        <Column heading="Address" class="wide-only muted" {row}>
          {addresses(row.addresses).join(', ') || '–'}
        </Column>
        <Column heading="Created" class="wide-only number muted" {row}>{ago(row.createdAt)}</Column>
      {/snippet}
    </Table>
  {/snippet}
</Paged>
