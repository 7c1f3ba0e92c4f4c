<!-- @component Goes back to the manifests and overrides of an earlier revision. -->
<script lang="ts">
  import { argument, ask, keyOf, writeQuery } from '../lib/api.svelte';
  import type { AppObject } from '../lib/kubernetes';
  import type { AppKey, Revision } from '../lib/types';
  import { changes, ofRevision } from './changes';
  import Changes from './Changes.svelte';
  import Dialog from './Dialog.svelte';
  import { planFor } from './plan';
  import PlanView from './PlanView.svelte';

  let {
    app,
    from,
    to,
    onclose,
  }: { app: AppKey; from: Revision; to: Revision; onclose: () => void } = $props();
  const undo = (isDryRun: boolean) =>
    ask<AppObject>(`/v1/revisions/${keyOf(app)}${writeQuery(isDryRun)}`, {
      body: { revision: to.number },
    });
  const plan = $derived(undo(true).then((undone) => planFor([undone])));
</script>

<Dialog
  title="Go back to revision {to.number} of {keyOf(app)}"
  verb="Undo"
  {plan}
  run={() => undo(false)}
  {onclose}
  command="krakectl rollout undo {argument(app)} --to-revision {to.number}"
>
  {#snippet children(plan)}
    <p>These fields change. The placement policy stays as it is.</p>
    <Changes changes={changes(ofRevision(from), ofRevision(to))} />
    <PlanView {plan} />
  {/snippet}
</Dialog>
