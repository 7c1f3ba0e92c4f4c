<!-- @component A message of the node, in which backticks mark commands. -->
<script lang="ts">
  import { plain } from '../lib/words';

  let { text }: { text: string } = $props();
</script>

{#each text.split('`') as part, index (index)}
  {#if index % 2}<code class="chip">{part}</code>{:else}{plain(part)}{/if}
{/each}
