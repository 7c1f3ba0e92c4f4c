<!-- @component The name of a plain Job. It is a link if the user may read the Job's page. -->
<script lang="ts">
  import { mayList } from '../lib/live.svelte';
  import { links } from '../lib/route.svelte';

  let { namespace, name }: { namespace: string; name: string } = $props();
</script>

{#if mayList(namespace)}
  <a class="name" href={links.job(namespace, name)}>{namespace}/{name}</a>
{:else}
  <b>{namespace}/{name}</b>
{/if}

<style>
  a,
  b {
    display: inline-block;
    padding: 0.1rem 0;
    overflow-wrap: anywhere;
  }
</style>
