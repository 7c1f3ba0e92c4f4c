<!-- @component A selection that is kept in the URL, under `name`. -->
<script lang="ts">
  import { route } from '../lib/route.svelte';

  interface Props {
    label: string;
    name: string;
    /** Values, or values with their texts. */
    options: string[] | Record<string, string>;
    value?: string;
    /** The text for no selection, if that is allowed. */
    none?: string;
  }
  let { label, name, options, value, none }: Props = $props();
  const current = $derived(value ?? route.get(name));
  const pairs = $derived(
    Array.isArray(options)
      ? [...new Set([...options, current])].filter(Boolean).map((text) => [text, text])
      : Object.entries(options),
  );
</script>

<label class="inline">
  {label}
  <select
    value={current}
    onchange={(event) => route.set({ [name]: event.currentTarget.value, page: '' })}
  >
    {#if none}<option value="">{none}</option>{/if}
    {#each pairs as [value, text] (value)}<option {value}>{text}</option>{/each}
  </select>
</label>

<style>
  label {
    white-space: nowrap;
    max-width: 100%;
  }
  select {
    min-width: 0;
  }
</style>
