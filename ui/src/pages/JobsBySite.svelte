<script lang="ts">
  import { live } from '../lib/live.svelte';
  import Title from '../parts/Title.svelte';
  import JobCounts from './overview/JobCounts.svelte';
</script>

<Title text="Jobs" />
<JobCounts />
{#if !live.summary?.jobs?.length && !live.user?.list.length}
  <p class="empty">
    You have no role in a namespace. The page of a site that you operate has its Jobs.
  </p>
{:else if !live.summary?.jobs?.length}
  <p class="empty">Your namespaces have no Jobs. Create one with <code>kubectl</code>.</p>
{/if}
