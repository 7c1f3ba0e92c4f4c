<!-- @component Where plain Jobs run, or have run. -->
<script lang="ts">
  import { links } from '../../lib/route.svelte';

  /** `planned` is the site of a Job that waits for a better hour. */
  let { site, split, planned }: { site: string | null; split: boolean; planned?: string } =
    $props();
</script>

{#if site}
  <a class="name" href={links.site(site)}>{site}</a>
{:else if planned && !split}
  <span class="muted">planned at <a class="name" href={links.site(planned)}>{planned}</a></span>
{:else}
  <span class="muted">{split ? 'split over sites' : 'no site yet'}</span>
{/if}
