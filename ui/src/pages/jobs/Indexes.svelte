<!-- @component The progress of an array, by site. -->
<script lang="ts">
  import { number } from '../../lib/format';
  import { links } from '../../lib/route.svelte';
  import type { ArrayProgress } from '../../lib/types';
  import Card from '../../parts/Card.svelte';
  import Column from '../../parts/Column.svelte';
  import Table from '../../parts/Table.svelte';
  import Progress from './Progress.svelte';

  let { array, failed }: { array: ArrayProgress; failed?: string } = $props();
  const most = $derived(Math.max(1, ...array.sites.map((site) => site.done + site.running)));
</script>

<Card title="Indexes">
  <Progress {array} />
  {#if failed}<p class="small">Failed indexes: {failed.replaceAll(',', ', ')}</p>{/if}
  {#if array.sites.length}
    <Table rows={array.sites} key={(row) => row.site}>
      {#snippet columns(row)}
        <Column heading="Site" {row}>
          <a class="name" href={links.site(row.site)}>{row.site}</a>
        </Column>
        <Column heading="Share" class="wide-only" {row}>
          <div class="meter">
            <span style:width="{(row.done / most) * 100}%"></span>
            <span style:width="{(row.running / most) * 100}%" style:background="var(--series-4)">
            </span>
          </div>
        </Column>
        <Column heading="Done" class="number" {row}>{number(row.done)}</Column>
        <Column heading="Running" class="number" {row}>{number(row.running)}</Column>
      {/snippet}
    </Table>
  {/if}
</Card>

<style>
  .meter {
    width: 40vw;
    max-width: 44rem;
  }
</style>
