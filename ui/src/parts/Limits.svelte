<!-- @component Says that a page leaves out what its user may not list. -->
<script lang="ts">
  import { sentence } from '../lib/format';
  import { live } from '../lib/live.svelte';
</script>

{#if live.user?.limits}<p class="small muted">{sentence(live.user.limits)}.</p>{/if}
