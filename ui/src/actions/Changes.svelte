<!-- @component The fields that an action changes, as a diff. -->
<script lang="ts">
  import Paged from '../parts/Paged.svelte';
  import type { Change } from './changes';

  let { changes }: { changes: Change[] } = $props();
</script>

<Paged items={changes} size={10}>
  {#snippet children(rows)}
    <ul class="lines" aria-label="Changes">
      {#each rows as { path, from, to } (path)}
        <li>
          <code>
            {path}
            {#if from}<del>− {from}</del>{/if}
            {#if to}<ins>+ {to}</ins>{/if}
          </code>
        </li>
      {:else}
        <li class="muted">Nothing changes.</li>
      {/each}
    </ul>
  {/snippet}
</Paged>

<style>
  del,
  ins {
    display: block;
    color: var(--bad);
    text-decoration: none;
  }
  ins {
    color: var(--accent);
  }
</style>
