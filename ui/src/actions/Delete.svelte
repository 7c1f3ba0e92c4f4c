<!-- @component Deletes an application, and never a later one of the same name. -->
<script lang="ts">
  import { appPath, ask, keyOf, merge, send } from '../lib/api.svelte';
  import { addresses } from '../lib/format';
  import { live } from '../lib/live.svelte';
  import { go, links } from '../lib/route.svelte';
  import type { AppObject } from '../lib/kubernetes';
  import type { AppKey } from '../lib/types';
  import Dialog from './Dialog.svelte';

  let { app, onclose }: { app: AppKey; onclose: () => void } = $props();
  const known = $derived(live.appByKey.get(keyOf(app)));
  const data = $derived(known?.data ?? []);
  const doomed = $derived(data.some((one) => !one.outlasts));
  const where = $derived(known?.several ? ' at each site' : '');
  let keeps = $state(false);

  async function plan() {
    const path = appPath(app);
    const { uid } = (await ask<AppObject>(path)).metadata;
    await send(`${path}?dryRun=All`, { method: 'DELETE' });
    return { uid };
  }

  async function run(preconditions: { uid?: string }) {
    // The node refuses this if a site is too old to keep volumes. Nothing is deleted then.
    const annotations = { 'krake.dev/keep-volumes': 'true' };
    if (keeps) await merge(appPath(app), { metadata: { ...preconditions, annotations } });
    await send(appPath(app), { method: 'DELETE', body: { preconditions } });
    go(links.apps);
  }
</script>

<Dialog
  title="Delete {keyOf(app)}"
  verb="Delete"
  isDangerous
  nameToType={data.length ? app.name : undefined}
  {plan}
  {run}
  {onclose}
  command="krakectl delete app {app.name} -n {app.namespace}{keeps ? ' --keep-volumes' : ''}"
>
  <p class="note bad">
    The application and its revisions are deleted permanently.
    {#if doomed && !keeps}<b>Its data is destroyed, and cannot be brought back.</b>{/if}
  </p>
  <ul class="lines">
    {#each data as { medium, name, outlasts }, index (index)}
      <li>
        The {medium === 'disk' ? 'disk' : 'volume'} <b>{name}</b>{where}
        {#if outlasts || keeps}is kept.{:else}is <b>destroyed</b> with its data.{/if}
      </li>
    {/each}
    {#each known?.copies ?? [] as { site }, index (index)}
      <li>Its copy at <b>{site}</b> stops, and is removed.</li>
    {/each}
    {#each addresses(known?.addresses ?? []) as address (address)}
      <li>The address <b>{address}</b> no longer answers.</li>
    {/each}
  </ul>
  {#if doomed || keeps}
    <label class="inline">
      <input type="checkbox" bind:checked={keeps} />Keep the volumes and disks
    </label>
  {/if}
  {#if keeps || data.some((one) => one.outlasts)}
    <p class="small muted">
      <code>krakectl get volumes -n {app.namespace}</code> lists kept volumes, and when their site deletes
      them.
    </p>
  {/if}
</Dialog>
