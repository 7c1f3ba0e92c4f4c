<!-- @component Deletes an application, and never a later one of the same name. -->
<script lang="ts">
  import { appPath, ask, keyOf, send } from '../lib/api.svelte';
  import { live } from '../lib/live.svelte';
  import { go, links } from '../lib/route.svelte';
  import type { AppKey, AppObject } from '../lib/types';
  import Dialog from './Dialog.svelte';

  let { app, onclose }: { app: AppKey; onclose: () => void } = $props();
  const known = $derived(live.appByKey.get(keyOf(app)));

  async function makePlan(path: string) {
    const { uid } = (await ask<AppObject>(path)).metadata;
    await send(`${path}?dryRun=All`, { method: 'DELETE' });
    return { uid };
  }
  const plan = $derived(makePlan(appPath(app)));

  async function run(preconditions: { uid?: string }) {
    await send(appPath(app), { method: 'DELETE', body: { preconditions } });
    go(links.apps);
  }
</script>

<Dialog
  title="Delete {keyOf(app)}"
  verb="Delete"
  isDangerous
  {plan}
  {run}
  {onclose}
  command="krakectl delete app {app.name} -n {app.namespace}"
>
  <p class="note bad">The application and its revisions are deleted permanently.</p>
  <ul class="lines">
    {#each known?.copies ?? [] as { site }, index (index)}
      <li>Its copy at <b>{site}</b> stops, and is removed.</li>
    {/each}
    {#each known?.addresses ?? [] as address (address)}
      <li>The address <b>{address}</b> no longer answers.</li>
    {/each}
  </ul>
</Dialog>
