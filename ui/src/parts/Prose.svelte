<!-- @component A message of the node, in which backticks mark commands. -->
<script lang="ts">
  let { text }: { text: string } = $props();
</script>

{#each text.split('`') as part, index (index)}
  {#if index % 2}<code class="chip">{part}</code>{:else}{part}{/if}
{/each}
