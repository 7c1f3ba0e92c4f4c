<!-- @component Goes back to the manifests and overrides of an earlier revision. -->
<script lang="ts">
  import { appPath, ask, keyOf, merge } from '../lib/api.svelte';
  import type { AppKey, AppObject, Revision } from '../lib/types';
  import Paged from '../parts/Paged.svelte';
  import { changes } from './changes';
  import Dialog from './Dialog.svelte';
  import { planPatch } from './plan';
  import PlanView from './PlanView.svelte';

  let {
    app,
    from,
    to,
    onclose,
  }: { app: AppKey; from: Revision; to: Revision; onclose: () => void } = $props();
  const patch = $derived({
    metadata: { annotations: { 'kubernetes.io/change-cause': to.changeCause || null } },
    spec: {
      source: { manifests: to.manifests },
      overrides: to.overrides.length ? to.overrides : null,
      expose: to.expose.length ? to.expose : null,
    },
  });
  const plan = $derived(planPatch(app, patch));

  async function run() {
    const { managedFields } = (await ask<AppObject>(appPath(app))).metadata;
    await merge(appPath(app), patch);
    // The manifests keep their manager, whose next apply would otherwise be a conflict.
    await merge(appPath(app), { metadata: { managedFields } });
  }
</script>

<Dialog
  title="Go back to revision {to.number} of {keyOf(app)}"
  verb="Undo"
  {plan}
  {run}
  {onclose}
  command="krakectl rollout undo {keyOf(app)} --to-revision {to.number}"
>
  {#snippet children(plan)}
    <p>These fields change. The placement policy stays as it is.</p>
    <Paged items={changes(from, to)} size={10}>
      {#snippet children(rows)}
        <ul class="lines">
          {#each rows as { path, from, to } (path)}
            <li>
              <code>
                <span class="muted">{path}</span><br />{from ?? 'not set'} →
                <b>{to ?? 'not set'}</b>
              </code>
            </li>
          {/each}
        </ul>
      {/snippet}
    </Paged>
    <PlanView {plan} />
  {/snippet}
</Dialog>
