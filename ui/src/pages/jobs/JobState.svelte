<!-- @component The state of a plain Job. It is unknown while the Job's site does not answer. -->
<script lang="ts">
  import { live } from '../../lib/live.svelte';
  import { isCutOff } from '../../lib/sites';
  import type { JobRow } from '../../lib/types';
  import State from '../../parts/State.svelte';

  let { row }: { row: JobRow } = $props();
  const isOpen = $derived(row.state === 'Running' || row.state === 'Waiting');
</script>

<State state={isOpen && isCutOff(live.siteByName.get(row.site ?? '')) ? 'Unknown' : row.state} />
