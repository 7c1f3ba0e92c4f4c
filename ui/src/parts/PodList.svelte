<!-- @component Pods by their workloads, and the log of one of their containers. -->
<script lang="ts">
  import type { Snippet } from 'svelte';
  import { count } from '../lib/format';
  import type { Pod } from '../lib/kubernetes';
  import { ago } from '../lib/live.svelte';
  import {
    containersOf,
    hasLog,
    isWell,
    podsInOrder,
    statusOf,
    troubleOf,
    workloadOf,
  } from '../lib/manifests';
  import { remote } from '../lib/remote.svelte';
  import { route } from '../lib/route.svelte';
  import Choice from './Choice.svelte';
  import Loaded from './Loaded.svelte';
  import Log from './Log.svelte';
  import Paged from './Paged.svelte';
  import State from './State.svelte';

  interface Props {
    namespace: string;
    /** It selects the pods. */
    query: string;
    /** The pods are read again when this changes. */
    version: string;
    /** Whether the log of the first pod that has started is shown without a click. */
    open?: boolean;
    /** The text for no pods. */
    children: Snippet;
  }
  let { namespace, query, version, open = false, children: none }: Props = $props();
  const base = $derived(`/api/v1/namespaces/${namespace}/pods`);
  const answer = remote<{ items: Pod[] }>(() => ({ path: `${base}?${query}`, version }), 5);
  const pods = $derived(podsInOrder(answer.value?.items ?? []));
  const shown = $derived(
    pods.find((pod) => pod.metadata.name === route.get('pod')) ??
      pods.find((pod) => open && hasLog(pod)),
  );
  const { all: containers, usual } = $derived(shown ? containersOf(shown) : { all: [], usual: '' });
  const container = $derived(containers.find((name) => name === route.get('container')) ?? usual);

  function summary(workload: string) {
    const own = pods.filter((pod) => workloadOf(pod) === workload);
    return `${own.filter(isWell).length} of ${count(own.length, 'pod')} healthy`;
  }

  function detail(pod: Pod) {
    const { metadata, spec, status } = pod;
    const states = status.containerStatuses ?? [];
    const ready = `${states.filter((state) => state.ready).length}/${spec.containers.length} ready`;
    const restarts = states.reduce((sum, state) => sum + state.restartCount, 0);
    const site = metadata.labels?.['krake.dev/site'] ?? 'no site yet';
    const trouble = troubleOf(pod);
    const end =
      trouble?.exitCode && `${trouble.container} ended with exit code ${trouble.exitCode}`;
    const created = metadata.creationTimestamp && `created ${ago(metadata.creationTimestamp)}`;
    return [site, end || ready, count(restarts, 'restart'), created].filter(Boolean).join(', ');
  }
</script>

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
            {@render none()}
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
