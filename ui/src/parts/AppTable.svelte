<!-- @component Applications, a page at a time. -->
<script lang="ts">
  import { keyOf } from '../lib/api.svelte';
  import { ago, live } from '../lib/live.svelte';
  import { isCutOff, lastHeard } from '../lib/sites';
  import type { App } from '../lib/types';
  import AppLink from './AppLink.svelte';
  import AppSites from './AppSites.svelte';
  import Paged from './Paged.svelte';
  import State from './State.svelte';

  let { apps, size }: { apps: App[]; size?: number } = $props();
</script>

<Paged items={apps} {size} name="page">
  {#snippet children(rows)}
    <div class="scroll">
      <table>
        <thead>
          <tr>
            <th>Application</th><th>State</th><th>Site</th>
            <th class="wide-only">Ready</th><th class="wide-only">Address</th>
            <th class="wide-only number">Created</th>
          </tr>
        </thead>
        <tbody>
          {#each rows as app (keyOf(app))}
            {const site = $derived(live.siteByName.get(app.several ? '' : app.sites[0]))}
            <tr class={{ stale: isCutOff(site) }}>
              <td>
                <AppLink {app} />
                {#if app.loss !== null}<p class="small">It has started without its data.</p>{/if}
                {#if app.message}<p class="small muted">{app.message}</p>{/if}
              </td>
              <td><State state={app.phase} /></td>
              <td>
                <AppSites {app} most={3} />
                {#if app.pin}<span class="chip">pinned</span>{/if}
                {#if site && isCutOff(site)}<p class="small">{lastHeard(site)}</p>{/if}
              </td>
              <td class="wide-only">{app.ready ?? '–'}</td>
              <td class="wide-only muted">{app.addresses.join(', ') || '–'}</td>
              <td class="wide-only number muted">{ago(app.createdAt)}</td>
            </tr>
          {/each}
        </tbody>
      </table>
    </div>
  {/snippet}
</Paged>
