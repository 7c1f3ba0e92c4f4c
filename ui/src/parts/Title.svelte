<!-- @component The heading of a page, with its controls. -->
<script lang="ts">
  import type { Snippet } from 'svelte';

  let {
    text,
    tab = text,
    below,
    children,
  }: { text: string; tab?: string; below?: Snippet; children?: Snippet } = $props();
</script>

<svelte:head><title>{tab} · Krake</title></svelte:head>
<div class="row apart">
  <div class="stack tight">
    <h1>{text}</h1>
    {#if below}<div class="row muted">{@render below()}</div>{/if}
  </div>
  {#if children}<div class="row fields">{@render children()}</div>{/if}
</div>
