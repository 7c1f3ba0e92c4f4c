<!-- @component Applies Applications or plain manifests, by server-side apply. -->
<script lang="ts">
  import { appPath, ask, keyOf, send } from '../lib/api.svelte';
  import { word } from '../lib/format';
  import { live, mayEdit } from '../lib/live.svelte';
  import type { AppObject } from '../lib/kubernetes';
  import { changes, ofObject } from './changes';
  import Changes from './Changes.svelte';
  import Dialog from './Dialog.svelte';
  import { planFor } from './plan';
  import PlanView from './PlanView.svelte';

  let { onclose }: { onclose: () => void } = $props();
  let text = $state('');
  let file = $state('app.yaml');
  let namespace = $state(mayEdit('default') ? 'default' : (live.user?.edit[0] ?? ''));
  let name = $state('');
  let force = $state(false);
  let plan = $state.raw<ReturnType<typeof makePlan>>();

  // krakectl refuses `-n` for a manifest that names another namespace.
  let planned = $state.raw<AppObject[]>([]);
  const option = $derived(
    (name ? ` --name ${word(name)}` : '') +
      (planned.every((app) => app.metadata.namespace === namespace)
        ? ` -n ${word(namespace)}`
        : ''),
  );

  async function apply(objects: AppObject[], more = '') {
    const query = 'fieldManager=krakectl&fieldValidation=Strict' + (force ? '&force=true' : '');
    const headers = { 'content-type': 'application/apply-patch+yaml' };
    const applied = [];
    for (const body of objects) {
      const path = `${appPath(body.metadata)}?${query}${more}`;
      const answer = await send(path, { method: 'PATCH', body, headers });
      // The event stream may not know yet of an application that exists.
      applied.push({ after: (await answer.json()) as AppObject, isNew: answer.status === 201 });
    }
    return applied;
  }

  async function diffOf({ after, isNew }: { after: AppObject; isNew: boolean }) {
    const before = isNew ? undefined : await ask<AppObject>(appPath(after.metadata));
    return { key: keyOf(after.metadata), changes: changes(ofObject(before), ofObject(after)) };
  }

  async function makePlan() {
    const body = { text, namespace, name };
    type Read = { applications: AppObject[]; notes: string[] };
    const { applications, notes } = await ask<Read>('/v1/manifests', { body });
    planned = applications;
    const rehearsed = await apply(applications, '&dryRun=All');
    const diffs = await Promise.all(rehearsed.map(diffOf));
    const answer = await planFor(applications);
    return { applications, diffs, ...answer, warnings: [...notes, ...(answer.warnings ?? [])] };
  }

  async function open(chosen?: File) {
    if (chosen) [text, file, plan] = [await chosen.text(), chosen.name, undefined];
  }
</script>

<Dialog
  title="Apply a manifest"
  verb="Apply"
  {plan}
  {onclose}
  run={({ applications }) => apply(applications)}
  command="krakectl apply -f {word(file)}{option}{force ? ' --force-conflicts' : ''}"
>
  {#snippet form()}
    <!-- A plan holds only for the input that it was made from. -->
    <div class="stack" oninput={() => (plan = undefined)}>
      <label>
        Manifest
        <textarea
          rows={plan ? 4 : 12}
          spellcheck="false"
          bind:value={text}
          placeholder="Paste Applications or plain Kubernetes manifests, as YAML or JSON."
        ></textarea>
      </label>
      <div class="row fields">
        <label>
          Or open a file
          <input
            type="file"
            accept=".yaml,.yml,.json"
            onchange={(event) => open(event.currentTarget.files?.[0])}
          />
        </label>
        <label>Default namespace <input size="14" bind:value={namespace} /></label>
        <label>Name, for plain objects <input size="16" bind:value={name} /></label>
      </div>
      <div class="row apart">
        <label class="inline">
          <input type="checkbox" bind:checked={force} />Take over fields that other tools manage
        </label>
        <button
          class={{ primary: !plan }}
          disabled={!text.trim()}
          onclick={() => (plan = makePlan())}
        >
          Show the plan
        </button>
      </div>
    </div>
  {/snippet}
  {#snippet children(plan)}
    {#each plan.diffs as { key, changes }, index (index)}
      <h3>Changes of {key}</h3>
      <Changes {changes} />
    {/each}
    <PlanView {plan} />
  {/snippet}
</Dialog>
