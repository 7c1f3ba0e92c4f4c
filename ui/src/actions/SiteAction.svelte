<!-- @component Cordons, drains or uncordons a site. -->
<script lang="ts" module>
  const SPECS = {
    Cordon: { cordoned: true },
    Drain: { cordoned: true, draining: true },
    Uncordon: { cordoned: false, draining: false },
  };
  export type Verb = keyof typeof SPECS;
</script>

<script lang="ts">
  import { ask, merge } from '../lib/api.svelte';
  import type { Paragraph } from '../lib/types';
  import Paged from '../parts/Paged.svelte';
  import Prose from '../parts/Prose.svelte';
  import Dialog from './Dialog.svelte';
  import { factsOfDrain } from './facts';

  let { site, verb, onclose }: { site: string; verb: Verb; onclose: () => void } = $props();
  const change = (isDryRun: boolean) =>
    merge(`/apis/krake.dev/v1/sites/${site}`, { spec: SPECS[verb] }, isDryRun);

  async function plan() {
    await change(true);
    if (verb !== 'Drain') return [];
    return (await ask<{ paragraphs: Paragraph[] }>(`/v1/stakes/${site}?how=drain`)).paragraphs;
  }
</script>

<Dialog
  title="{verb} {site}"
  {verb}
  {plan}
  facts={factsOfDrain}
  {onclose}
  run={() => change(false)}
  command="krakectl site {verb.toLowerCase()} {site}"
>
  {#snippet children(paragraphs)}
    {#if verb === 'Uncordon'}
      <p class="note good">{site} takes applications again. A drain ends.</p>
    {:else if verb === 'Cordon'}
      <p class="note">{site} takes no new applications. Those that run there keep running.</p>
    {:else}
      <p class="note">
        {site} takes no new applications and Jobs, and hands over those that can move.
      </p>
      {#each paragraphs as { heading, lines } (heading)}
        <h3>{heading}</h3>
        <Paged items={lines} size={10}>
          {#snippet children(rows)}
            <ul class="lines" aria-label={heading}>
              {#each rows as text, index (index)}<li><Prose {text} /></li>{/each}
            </ul>
          {/snippet}
        </Paged>
      {:else}
        <p class="empty">The site has no applications, Jobs or volumes.</p>
      {/each}
    {/if}
  {/snippet}
</Dialog>
