<!-- @component A small ring, like the one that shows on the map how full a site is. -->
<script lang="ts">
  let { share }: { share: number } = $props();
</script>

<span style:--share="{share}turn"></span>

<style>
  span {
    display: inline-block;
    width: 1.1em;
    height: 1.1em;
    vertical-align: -0.2em;
    border-radius: 50%;
    background: conic-gradient(var(--muted) var(--share), var(--line) 0);
    mask: radial-gradient(closest-side, transparent 52%, black 58%);
  }
</style>
