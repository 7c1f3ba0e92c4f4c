<!-- @component The move of an application's volumes, and its standby. -->
<script lang="ts">
  import { duration, moment, sentence } from '../../lib/format';
  import { ago } from '../../lib/live.svelte';
  import type { App } from '../../lib/types';
  import Card from '../../parts/Card.svelte';
  import Prose from '../../parts/Prose.svelte';

  let { app }: { app: App } = $props();
  const { transfer, moveTrouble, standby, standbyTrouble, dataFrom } = $derived(app);
</script>

{#if transfer || moveTrouble || standby || standbyTrouble || dataFrom}
  <Card title="Data">
    {#if transfer}
      <p><Prose text={sentence(transfer.activity)} /></p>
      {#if transfer.numbers}
        <div
          class="meter"
          role="progressbar"
          aria-label="This pass"
          aria-valuenow={transfer.percent}
        >
          <span style:width="{transfer.percent}%"></span>
        </div>
        <p class="small muted">{sentence(transfer.numbers)}</p>
      {/if}
    {/if}
    {#if moveTrouble}<p class="note"><b>It has not moved:</b> <Prose text={moveTrouble} /></p>{/if}
    {#if standby?.capturedAt}
      <p>
        The standby at {standby.site} has the data of <b>{ago(standby.capturedAt)}</b>. It may be
        {duration(standby.maxLossSeconds * 1000)} old.
      </p>
    {:else if standby}
      <p>The first copy of the standby at {standby.site} is not complete.</p>
    {/if}
    {#if standbyTrouble}
      <p class="note"><b>The standby is not current:</b> <Prose text={standbyTrouble} /></p>
    {/if}
    {#if dataFrom}
      <p>
        It has started from its standby of {moment(Date.parse(dataFrom))}. Later writes at its old
        site are missing.
      </p>
    {/if}
  </Card>
{/if}
