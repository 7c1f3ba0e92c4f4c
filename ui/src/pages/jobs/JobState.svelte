<!-- @component The state of a plain Job. -->
<script lang="ts">
  import { stateOf } from '../../lib/jobs';
  import { isSilent } from '../../lib/sites';
  import type { JobRow } from '../../lib/types';
  import State from '../../parts/State.svelte';

  let { row }: { row: JobRow } = $props();
</script>

<State state={stateOf(row, isSilent)} />
