<!-- @component Where applications would run after a change, and why. -->
<script lang="ts">
  import ScoreBars from '../charts/ScoreBars.svelte';
  import { keyOf } from '../lib/api.svelte';

  import { live } from '../lib/live.svelte';
  import Paged from '../parts/Paged.svelte';
  import Prose from '../parts/Prose.svelte';
  import type { Plan } from './plan';

  let { plan }: { plan: Plan } = $props();

  function outcome(key: string, to?: string) {
    const app = live.appByKey.get(key);
    if (!to) return `No site fits ${key}`;
    if (!app) return `${key} is new, and would run at ${to}`;
    if (!app.site) return `${key} would run at ${to}`;
    return app.site === to
      ? `${key} would stay at ${to}`
      : `${key} would move from ${app.site} to ${to}`;
  }
</script>

{#each plan.warnings ?? [] as text, index (index)}
  <p class="note"><Prose {text} /></p>
{/each}
<Paged items={plan.decisions} size={5}>
  {#snippet children(decisions)}
    {#each decisions as decision, index (index)}
      <h3 class="note {decision.chosen ? 'good' : 'bad'}">
        {outcome(keyOf(decision.app), decision.chosen?.site)}
      </h3>
      <ScoreBars {decision} size={5} />
    {/each}
  {/snippet}
</Paged>
