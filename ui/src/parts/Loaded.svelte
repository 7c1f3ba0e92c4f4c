<!-- @component Shows an answer of the node, or why there is none. -->
<script lang="ts" generics="T">
  import type { Snippet } from 'svelte';
  import { sentence } from '../lib/format';
  import type { Remote } from '../lib/remote.svelte';
  import Prose from './Prose.svelte';

  let { from, children }: { from: Remote<T>; children: Snippet<[T]> } = $props();
</script>

{#if from.error}
  <p class="note small" role="status">
    <Prose text={sentence(from.error)} />
    {#if from.value}<b>The values below are from an earlier answer.</b>{/if}
  </p>
{/if}
{#if from.value}
  <div class={['stack', { stale: from.error }]} aria-busy={from.isOutdated && !from.error}>
    {@render children(from.value)}
  </div>
{:else if !from.error}
  <p class="empty" aria-busy="true">Loading…</p>
{/if}
