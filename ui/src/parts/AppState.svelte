<!-- @component The health of an application, and its phase if that says more. -->
<script lang="ts">
  import { sentence } from '../lib/format';
  import type { App } from '../lib/types';
  import State from './State.svelte';

  let { app }: { app: App } = $props();
  const health = $derived(sentence(app.health.state));
  const phase = $derived(app.loss === null ? app.health.phase : app.phase);
</script>

<State state={health} />
{#if phase !== health && !['Progressing', 'Degraded'].includes(phase)}<span class="small muted">
    {phase}
  </span>{/if}
