<!-- @component The krakectl command that does the same as the page. -->
<script lang="ts">
  let { text }: { text: string } = $props();
  let copied = $state('');
  const copy = () =>
    navigator.clipboard.writeText(text).then(
      () => (copied = text),
      () => {},
    );
</script>

<div>
  <code>{text}</code>
  <!-- Browsers have a clipboard only for HTTPS and for this machine. -->
  {#if navigator.clipboard}
    <button type="button" class="small" onclick={copy}>
      {copied === text ? 'Copied' : 'Copy'}
    </button>
  {/if}
</div>

<style>
  div {
    display: flex;
    align-items: center;
    justify-content: space-between;
    gap: 0.75rem;
    padding: 0.4rem 0.4rem 0.4rem 0.75rem;
    border-radius: 8px;
    background: var(--soft);
  }
  code {
    overflow-wrap: anywhere;
    user-select: all;
  }
  button {
    flex: none;
  }
</style>
