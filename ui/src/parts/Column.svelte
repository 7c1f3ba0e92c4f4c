<!-- @component A column of a `Table`: its heading, and its value in a row. -->
<script lang="ts">
  import type { Snippet } from 'svelte';

  interface Props {
    heading: string;
    row: unknown;
    class?: string;
    children: Snippet;
  }
  let { heading, row, class: classes, children }: Props = $props();
</script>

{#if row}
  <td class={classes}>{@render children()}</td>
{:else}
  <th class={classes}>{heading}</th>
{/if}
