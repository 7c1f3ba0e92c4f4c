<!-- @component The pods of an application, and the log of one of their containers. -->
<script lang="ts">
  import { count } from '../../lib/format';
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
  const pods = $derived(answer.value?.items ?? []);
  const shown = $derived(pods.find((pod) => pod.metadata.name === route.get('pod')));
  const containers = $derived(shown?.spec.containers.map(({ name }) => name) ?? []);
  const container = $derived(
    containers.find((name) => name === route.get('container')) ?? containers[0],
  );

  function detail({ metadata, spec, status }: Pod) {
    const states = status.containerStatuses ?? [];
    const ready = `${states.filter((state) => state.ready).length}/${spec.containers.length} ready`;
    const restarts = states.reduce((sum, state) => sum + state.restartCount, 0);
    return `${metadata.labels['krake.dev/site']}, ${ready}, ${count(restarts, 'restart')}`;
  }
</script>

<Card title="Pods and logs">
  <Loaded from={answer}>
    <Paged items={pods} size={5}>
      {#snippet children(rows)}
        <ul class="lines">
          {#each rows as pod, index (index)}
            {const { name } = $derived(pod.metadata)}
            <li class={['row apart', { stale: pod.status.phase === 'Unknown' }]}>
              <div>
                <b>{name}</b>
                <p class="small muted">{detail(pod)}</p>
              </div>
              <div class="row">
                <State state={pod.status.phase} />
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
              No site reports a pod of this application. See its events for the reason.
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
