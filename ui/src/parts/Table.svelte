<!-- @component A table. `columns` has a `Column` for each heading and its value. -->
<script lang="ts" generics="Row">
  import type { Snippet } from 'svelte';

  interface Props {
    rows: Row[];
    key: (row: Row) => string;
    isStale?: (row: Row) => boolean;
    columns: Snippet<[Row]>;
  }
  let { rows, key, isStale, columns }: Props = $props();
</script>

<div class="scroll">
  <table>
    <thead>
      <!-- Without a row, a column shows its heading and does not compute its value. -->
      <tr>{@render columns(undefined as Row)}</tr>
    </thead>
    <tbody>
      {#each rows as row (key(row))}
        <tr class={{ stale: isStale?.(row) }}>{@render columns(row)}</tr>
      {/each}
    </tbody>
  </table>
</div>
