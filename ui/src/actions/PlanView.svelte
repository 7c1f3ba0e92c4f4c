<!-- @component Where applications would run after a change, and why. -->
<script lang="ts">
  import ScoreBars from '../charts/ScoreBars.svelte';
  import { nameOf } from '../lib/api.svelte';

  import { live } from '../lib/live.svelte';
  import type { DecisionRecord, Plan } from '../lib/types';
  import Paged from '../parts/Paged.svelte';
  import Prose from '../parts/Prose.svelte';

  let { plan }: { plan: Plan } = $props();

  const all = $derived(
    plan.decisions.flatMap((one, index) => (plan.slots?.[index]?.length ? plan.slots[index] : one)),
  );

  function outcome({ slot, chosen }: DecisionRecord, key: string) {
    const [app, to] = [live.appByKey.get(key), chosen?.site];
    if (slot !== undefined)
      return to ? `A copy of ${key} would run at ${to}` : `No further site fits ${key}`;
    if (!to) return `No site fits ${key}`;
    if (!app) return `${key} is new, and would run at ${to}`;
    if (!app.sites.length) return `${key} would run at ${to}`;
    return app.sites.includes(to)
      ? `${key} would stay at ${to}`
      : `${key} would move from ${app.sites.join(', ')} to ${to}`;
  }
</script>

{#each plan.warnings ?? [] as text, index (index)}
  <p class="note"><Prose {text} /></p>
{/each}
<Paged items={all} size={5}>
  {#snippet children(decisions)}
    {#each decisions as decision, index (index)}
      <h3 class="note {decision.chosen ? 'good' : 'bad'}">
        {outcome(decision, nameOf(decision.app))}
      </h3>
      <ScoreBars {decision} size={5} />
    {/each}
  {/snippet}
</Paged>
