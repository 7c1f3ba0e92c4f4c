<!-- @component Where plain Jobs run, or have run. -->
<script lang="ts">
  import { links } from '../../lib/route.svelte';

  let { site, split }: { site: string | null; split: boolean } = $props();
</script>

{#if site}
  <a class="name" href={links.site(site)}>{site}</a>
{:else}
  <span class="muted">{split ? 'split over sites' : 'no site yet'}</span>
{/if}
