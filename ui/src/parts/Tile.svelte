<!-- @component One large number. -->
<script lang="ts">
  let {
    label,
    value,
    detail,
    tone,
  }: { label: string; value: string; detail: string; tone?: 'good' | 'bad' } = $props();
</script>

<div>
  <p class="small muted">{label}</p>
  <p class="value {tone}">{value}</p>
  <p class="small muted">{detail}</p>
</div>

<style>
  .value {
    font-size: clamp(1.5rem, 3vw, 2rem);
    font-weight: 600;
    line-height: 1.3;
    letter-spacing: -0.03em;
  }
  .good {
    color: var(--accent);
  }
  .bad {
    color: var(--bad);
  }
</style>
