<!-- @component Why a report is empty. -->
<script lang="ts">
  let { waitsFor = [] }: { waitsFor?: string[] } = $props();
</script>

<p class="empty">
  {#if waitsFor.length}
    Nothing is recorded until these sites have started with version 0.5.0 or later:
    {waitsFor.join(', ')}.
  {:else}
    Nothing is recorded for this period yet. Sites write their records every five minutes, and this
    page then shows them.
  {/if}
</p>
