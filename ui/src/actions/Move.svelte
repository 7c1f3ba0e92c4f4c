<!-- @component Pins an application to a site, or lets the federation choose again. -->
<script lang="ts">
  import { appPath, argument, keyOf, merge, nameOf } from '../lib/api.svelte';
  import { live } from '../lib/live.svelte';
  import type { AppKey } from '../lib/types';
  import Dialog from './Dialog.svelte';
  import { commit, factsOf, planOf } from './plan';
  import PlanView from './PlanView.svelte';

  let { app, onclose }: { app: AppKey; onclose: () => void } = $props();
  const AUTOMATIC = '*';
  let site = $state('');
  const hasData = $derived(!!live.appByKey.get(keyOf(app))?.data.length);
  const flags = $derived(`--to ${site || 'SITE'}${hasData ? ' --copy-data' : ''}`);

  function patch(resourceVersion?: string) {
    // A merge patch would keep the `volumes` of an earlier request.
    const pin = { site, requestedAt: new Date().toISOString(), volumes: hasData ? 'copy' : null };
    const placement = { pin: site === AUTOMATIC ? null : pin };
    return { metadata: { resourceVersion }, spec: { placement } };
  }
  const plan = $derived(
    site ? async () => planOf([await merge(appPath(app), patch(), true)]) : undefined,
  );
</script>

<Dialog
  title="Move {nameOf(app)}"
  verb="Move"
  {plan}
  {onclose}
  facts={factsOf}
  run={({ writes }) => commit(writes[0], (version) => merge(appPath(app), patch(version)))}
  command="krakectl move {argument(app)} {site === AUTOMATIC ? '--auto' : flags}"
>
  {#snippet form()}
    <label>
      To site
      <select bind:value={site}>
        <option value="" disabled>Choose a site</option>
        <option value={AUTOMATIC}>Let the federation choose</option>
        {#each live.sites as { name } (name)}<option>{name}</option>{/each}
      </select>
    </label>
  {/snippet}
  {#snippet children(plan)}
    {#if site !== AUTOMATIC}
      <p class="muted">
        It stays pinned to {site} until you let the federation choose again.
      </p>
    {/if}
    <PlanView {plan} />
  {/snippet}
</Dialog>
