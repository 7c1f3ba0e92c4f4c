<script lang="ts">
  import { isNamespace } from '../lib/api.svelte';
  import { links } from '../lib/route.svelte';
  import type { AppKey } from '../lib/types';

  let { app }: { app: AppKey } = $props();
</script>

<a class="name" href={links.app(app)}>
  {#if isNamespace(app)}{app.namespace}{:else}<span class="muted">
      {app.namespace}/
    </span>{app.name}{/if}
</a>

<style>
  a {
    display: inline-block;
    padding: 0.1rem 0;
    overflow-wrap: anywhere;
  }
  span {
    font-weight: 400;
  }
</style>
