<script lang="ts">
  import { live } from '../lib/live.svelte';
  import Title from '../parts/Title.svelte';
  import JobCounts from './overview/JobCounts.svelte';
</script>

<Title text="Jobs" />
<JobCounts />
{#if !live.summary?.jobs?.length}
  <p class="empty">Your namespaces have no Jobs. Create one with <code>kubectl</code>.</p>
{/if}
