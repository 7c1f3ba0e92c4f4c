<!-- @component The pods of a Job with their logs. An array shows those of one index. -->
<script lang="ts">
  import { route } from '../../lib/route.svelte';
  import type { JobDetails } from '../../lib/types';
  import Card from '../../parts/Card.svelte';
  import PodList from '../../parts/PodList.svelte';

  let { namespace, job }: { namespace: string; job: JobDetails } = $props();
  const index = $derived(parseInt(route.get('index') || job.why.failedIndexes || '') || 0);
  const ofIndex = $derived(`,batch.kubernetes.io/job-completion-index%3D${index}`);
</script>

<Card title="Pods and logs">
  {#snippet controls()}
    {#if job.indexed}
      <label class="inline">
        Index
        <input
          type="number"
          min="0"
          max={job.why.array && job.why.array.total - 1}
          value={index}
          onchange={(event) => route.set({ index: event.currentTarget.value, pod: '' })}
        />
      </label>
    {/if}
  {/snippet}
  {#if job.why.hasNoOutput}
    <p class="empty">It has failed without pods, so it has no output.</p>
  {:else}
    <PodList
      {namespace}
      query={job.pods + (job.indexed ? ofIndex : '')}
      version={job.row.state}
      open
    >
      No site reports a pod of this {job.indexed ? 'index' : 'Job'}.
    </PodList>
  {/if}
</Card>

<style>
  input {
    width: 7rem;
  }
</style>
