<!-- @component Applies Applications or plain manifests, by server-side apply. -->
<script lang="ts">
  import { Refusal, appPath, ask, keyOf, messageOf, send } from '../lib/api.svelte';
  import { word } from '../lib/format';
  import { live, mayEdit } from '../lib/live.svelte';
  import type { AppObject } from '../lib/kubernetes';
  import Changes from './Changes.svelte';
  import Dialog from './Dialog.svelte';
  import { commit, factsOf, planOf, type AppPlan } from './plan';
  import PlanView from './PlanView.svelte';

  let { onclose }: { onclose: () => void } = $props();
  let text = $state('');
  let file = $state('app.yaml');
  let namespace = $state(mayEdit('default') ? 'default' : (live.user?.edit[0] ?? ''));
  let name = $state('');
  let force = $state(false);
  let plan = $state.raw<typeof makePlan>();

  // krakectl refuses `-n` for a manifest that names another namespace.
  let planned = $state.raw<AppObject[]>([]);
  const option = $derived(
    (name ? ` --name ${word(name)}` : '') +
      (planned.every((app) => app.metadata.namespace === namespace)
        ? ` -n ${word(namespace)}`
        : ''),
  );

  function apply(body: AppObject, more = '') {
    const query = 'fieldManager=krakectl&fieldValidation=Strict' + (force ? '&force=true' : '');
    const headers = { 'content-type': 'application/apply-patch+yaml' };
    const path = `${appPath(body.metadata)}?${query}${more}`;
    return send(path, { method: 'PATCH', body, headers }).catch((failure) => {
      if (!(failure instanceof Refusal && failure.reasons.includes('FieldManagerConflict')))
        throw failure;
      const advice = 'Leave them out, or tick "Take over fields that other tools manage".';
      const problem = `Another tool manages fields of ${keyOf(body.metadata)}.`;
      throw new Error(`${problem} ${advice}\n${messageOf(failure)}`);
    });
  }

  async function makePlan() {
    const body = { text, namespace, name };
    type Read = { applications: AppObject[]; notes: string[] };
    const { applications, notes } = await ask<Read>('/v1/manifests', { body });
    planned = applications;
    const dryRuns = [];
    for (const app of applications) dryRuns.push(await apply(app, '&dryRun=All'));
    const answer = await planOf(dryRuns);
    return { ...answer, applications, warnings: [...notes, ...answer.warnings] };
  }

  async function run({ applications, writes }: AppPlan & { applications: AppObject[] }) {
    const keys = applications.map((app) => keyOf(app.metadata));
    for (const [index, app] of applications.entries()) {
      await commit(writes[index], (resourceVersion) =>
        apply({ ...app, metadata: { ...app.metadata, resourceVersion } }),
      ).catch((failure) => {
        if (keys.length === 1) throw failure;
        const [done, rest] = [keys.slice(0, index), keys.slice(index)].map((part) =>
          part.join(', '),
        );
        throw new Error(`${messageOf(failure)}\nApplied: ${done || 'none'}\nNot applied: ${rest}`);
      });
    }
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
  {run}
  facts={factsOf}
  hasInput={!!text.trim()}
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
          onclick={() => (plan = () => makePlan())}
        >
          Show the plan
        </button>
      </div>
    </div>
  {/snippet}
  {#snippet children(plan)}
    {#each plan.writes as { app, changes }, index (index)}
      <h3>Changes of {keyOf(app)}</h3>
      <Changes {changes} />
    {/each}
    <PlanView {plan} />
  {/snippet}
</Dialog>
