<!-- @component Goes back to the manifests and overrides of an earlier revision. -->
<script lang="ts">
  import { argument, keyOf, send, writeQuery } from '../lib/api.svelte';
  import type { AppKey, Revision } from '../lib/types';
  import Changes from './Changes.svelte';
  import Dialog from './Dialog.svelte';
  import { commit, factsOf, planOf } from './plan';
  import PlanView from './PlanView.svelte';

  let { app, to, onclose }: { app: AppKey; to: Revision; onclose: () => void } = $props();
  const undo = (isDryRun: boolean, metadata?: { resourceVersion: string }) =>
    send(`/v1/revisions/${keyOf(app)}${writeQuery(isDryRun)}`, {
      body: { revision: to.number, metadata },
    });
  const plan = async () => planOf([await undo(true)]);
</script>

<Dialog
  title="Go back to revision {to.number} of {keyOf(app)}"
  verb="Undo"
  {plan}
  facts={factsOf}
  run={({ writes }) => commit(writes[0], (resourceVersion) => undo(false, { resourceVersion }))}
  {onclose}
  command="krakectl rollout undo {argument(app)} --to-revision {to.number}"
>
  {#snippet children(plan)}
    {#if to.failed}<p class="note bad">Revision {to.number} has failed before.</p>{/if}
    <p>These fields change. The placement policy stays as it is.</p>
    <Changes changes={plan.writes[0].changes} />
    <PlanView {plan} />
  {/snippet}
</Dialog>
