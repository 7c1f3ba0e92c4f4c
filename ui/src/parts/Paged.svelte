<!-- @component Shows a long list a page at a time. With `name`, the page is kept in the URL. -->
<script lang="ts" generics="T">
  import type { Snippet } from 'svelte';
  import { number } from '../lib/format';
  import { route } from '../lib/route.svelte';

  let {
    items,
    size = 50,
    name,
    children,
  }: { items: T[]; size?: number; name?: string; children: Snippet<[T[]]> } = $props();
  let own = $state(1);
  const last = $derived(Math.ceil(items.length / size));
  const page = $derived(Math.max(Math.min(name ? parseInt(route.get(name)) || 1 : own, last), 1));
  const start = $derived((page - 1) * size);

  function turn(by: number) {
    if (name) route.set({ [name]: `${page + by}` });
    else own = page + by;
  }
</script>

{@render children(items.slice(start, start + size))}
{#if last > 1}
  <div class="row small muted">
    <button class="small" disabled={page === 1} onclick={() => turn(-1)}>Previous</button>
    <button class="small" disabled={page === last} onclick={() => turn(1)}>Next</button>
    {number(start + 1)} to {number(Math.min(start + size, items.length))} of {number(items.length)}
  </div>
{/if}
