<!-- @component Accepts that an application has started without its data. -->
<script lang="ts">
  import { appPath, argument, ask, merge, nameOf } from '../lib/api.svelte';
  import type { AppObject } from '../lib/kubernetes';
  import type { AppKey, Loss } from '../lib/types';
  import Dialog from './Dialog.svelte';

  let { app, onclose }: { app: AppKey; onclose: () => void } = $props();
  const plan = async () => (await ask<AppObject>(appPath(app))).status?.losses ?? [];

  /** Confirms the losses that the plan has shown, and no later one. */
  async function run(losses: Loss[]) {
    const annotations = { 'krake.dev/confirmed-loss': losses.map(({ id }) => id).join(',') };
    if (losses.length) await merge(appPath(app), { metadata: { annotations } });
  }
</script>

<Dialog
  title="Continue {nameOf(app)} without its data"
  verb="Confirm"
  {plan}
  {run}
  {onclose}
  command="krakectl confirm {argument(app)}"
>
  {#snippet children(losses)}
    <p class="note">The application counts as healthy again. No volume is deleted.</p>
    <ul class="lines">
      {#each losses as { id, dataAt, emptyAt } (id)}
        <li>
          It has started at <b>{emptyAt.site}</b> with empty volumes. Its data was at
          <b>{dataAt.site}</b>. If that site has kept the data, you can go back instead:
          <code>krakectl move {argument(app)} --to {dataAt.site} --use-kept-volumes</code>
        </li>
      {:else}
        <li>There is no loss of data to confirm.</li>
      {/each}
    </ul>
  {/snippet}
</Dialog>
