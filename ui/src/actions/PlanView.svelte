<!-- @component The node's plan: where applications would run after a change, and why. -->
<script lang="ts">
  import ScoreBars from '../charts/ScoreBars.svelte';
  import { nameOf } from '../lib/api.svelte';
  import type { Plan } from '../lib/types';
  import Paged from '../parts/Paged.svelte';
  import Prose from '../parts/Prose.svelte';

  let { plan }: { plan: Plan } = $props();

  const all = $derived(
    plan.decisions.flatMap((first, index) =>
      plan.slots[index].length ? plan.slots[index] : first,
    ),
  );
</script>

{#each plan.effects as { text, works }, index (index)}
  <p class="note {works ? 'good' : 'bad'}"><b><Prose {text} /></b></p>
{/each}
{#each plan.warnings as text, index (index)}
  <p class="note"><Prose {text} /></p>
{/each}
<Paged items={all} size={5}>
  {#snippet children(decisions)}
    {#each decisions as decision, index (index)}
      <h3>Sites for {nameOf(decision.app)}</h3>
      <ScoreBars {decision} size={5} />
    {/each}
  {/snippet}
</Paged>
