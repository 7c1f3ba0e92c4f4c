<!-- @component The workloads of an application with their pods and logs. -->
<script lang="ts">
  import type { App } from '../../lib/types';
  import Card from '../../parts/Card.svelte';
  import PodList from '../../parts/PodList.svelte';

  let { app }: { app: App } = $props();
  const silent = $derived(
    app.copies
      .filter(({ role, state }) => role === 'active' && ['Ready', 'Unknown'].includes(state))
      .map(({ site }) => site),
  );
</script>

<Card title="Workloads, pods and logs">
  <PodList
    namespace={app.namespace}
    query="labelSelector=krake.dev/app%3D{app.name}"
    version={app.version}
  >
    {#if silent.length && !app.ready?.startsWith('0/0')}
      No pod is listed: {silent.join(', ')} did not answer, or it has none that runs now.
    {:else}
      No site reports a pod of this application. See its events for the reason.
    {/if}
  </PodList>
</Card>
