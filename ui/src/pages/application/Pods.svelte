<!-- @component The workloads of an application with their pods, and the log of one of their containers. -->
<script lang="ts">
  import { count } from '../../lib/format';
  import { isWell, statusOf, workloadOf } from '../../lib/manifests';
  import { remote } from '../../lib/remote.svelte';
  import { route } from '../../lib/route.svelte';
  import type { Pod } from '../../lib/kubernetes';
  import type { App } from '../../lib/types';
  import Card from '../../parts/Card.svelte';
  import Choice from '../../parts/Choice.svelte';
  import Loaded from '../../parts/Loaded.svelte';
  import Paged from '../../parts/Paged.svelte';
  import State from '../../parts/State.svelte';
  import Log from './Log.svelte';

  let { app }: { app: App } = $props();
  const base = $derived(`/api/v1/namespaces/${app.namespace}/pods`);
  const answer = remote<{ items: Pod[] }>(
    () => ({ path: `${base}?labelSelector=krake.dev/app%3D${app.name}`, version: app.version }),
    5,
  );
  // In each workload, the pods that need attention come first.
  const pods = $derived(
    (answer.value?.items ?? []).toSorted(
      (a, b) => workloadOf(a).localeCompare(workloadOf(b)) || +isWell(a) - +isWell(b),
    ),
  );
  const silent = $derived(
    app.copies
      .filter(({ role, state }) => role === 'active' && ['Ready', 'Unknown'].includes(state))
      .map(({ site }) => site),
  );
  const shown = $derived(pods.find((pod) => pod.metadata.name === route.get('pod')));
  const containers = $derived(shown?.spec.containers.map(({ name }) => name) ?? []);
  const container = $derived(
    containers.find((name) => name === route.get('container')) ?? containers[0],
  );

  function summary(workload: string) {
    const own = pods.filter((pod) => workloadOf(pod) === workload);
    return `${own.filter(isWell).length} of ${count(own.length, 'pod')} healthy`;
  }

  function detail({ metadata, spec, status }: Pod) {
    const states = status.containerStatuses ?? [];
    const ready = `${states.filter((state) => state.ready).length}/${spec.containers.length} ready`;
    const restarts = states.reduce((sum, state) => sum + state.restartCount, 0);
    return `${metadata.labels['krake.dev/site']}, ${ready}, ${count(restarts, 'restart')}`;
  }
</script>

<Card title="Workloads, pods and logs">
  <Loaded from={answer}>
    <Paged items={pods} size={5}>
      {#snippet children(rows)}
        <ul class="lines">
          {#each rows as pod, index (index)}
            {const { name } = $derived(pod.metadata)}
            {const workload = $derived(workloadOf(pod))}
            {#if !index || workloadOf(rows[index - 1]) !== workload}
              <li class="row apart">
                <h3>{workload}</h3>
                <span class="small muted">{summary(workload)}</span>
              </li>
            {/if}
            <li class={['row apart', { stale: pod.status.phase === 'Unknown' }]}>
              <div>
                {name}
                <p class="small muted">{detail(pod)}</p>
              </div>
              <div class="row">
                <State state={statusOf(pod)} />
                <button
                  class={['small', { primary: pod === shown }]}
                  aria-pressed={pod === shown}
                  aria-label="Log of {name}"
                  onclick={() => route.set({ pod: pod === shown ? '' : name })}
                >
                  Log
                </button>
              </div>
            </li>
          {:else}
            <li class="empty">
              {#if silent.length && !app.ready?.startsWith('0/0')}
                No pod is listed: {silent.join(', ')} did not answer, or it has none that runs now.
              {:else}
                No site reports a pod of this application. See its events for the reason.
              {/if}
            </li>
          {/each}
        </ul>
      {/snippet}
    </Paged>
    {#if shown}
      {#if containers.length > 1}
        <Choice label="Container" name="container" options={containers} value={container} />
      {/if}
      <Log path="{base}/{shown.metadata.name}/log?container={container}" />
    {/if}
  </Loaded>
</Card>
