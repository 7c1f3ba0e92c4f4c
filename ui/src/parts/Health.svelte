<!-- @component Above each page: the worst finding, and one about the subject of the page. -->
<script lang="ts">
  import { count } from '../lib/format';
  import { live } from '../lib/live.svelte';
  import { links } from '../lib/route.svelte';
  import FindingNote from './FindingNote.svelte';

  /** The name of a site, or the key of an application or a Job. */
  let { subject }: { subject: string } = $props();
  const own = $derived(
    live.troubles.find(({ sites, applications, job }) =>
      [...sites, ...applications, job].includes(subject),
    ),
  );
  const shown = $derived(
    live.troubles.filter((one, index) => one === own || (!index && one.severity !== 'minor')),
  );
  const more = $derived(live.troubles.length - shown.length);
</script>

{#if shown.length}
  <section class="stack tight" aria-label="Health">
    {#each shown as finding, index (index)}<FindingNote {finding} />{/each}
    {#if more}<a class="small" href={links.overview}>{count(more, 'more finding')}</a>{/if}
  </section>
{/if}
