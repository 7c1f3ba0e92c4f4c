<!-- @component A section of a page. -->
<script lang="ts">
  import type { Snippet } from 'svelte';

  let { title, controls, children }: { title: string; controls?: Snippet; children: Snippet } =
    $props();
</script>

<section class="card stack" aria-label={title}>
  <div class="row apart">
    <h2>{title}</h2>
    {@render controls?.()}
  </div>
  {@render children()}
</section>
