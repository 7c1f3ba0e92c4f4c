<!-- @component How many plain Jobs each namespace has at each site. -->
<script lang="ts">
  import { number, sentence } from '../../lib/format';
  import { live } from '../../lib/live.svelte';
  import { links } from '../../lib/route.svelte';
  import Card from '../../parts/Card.svelte';
  import Column from '../../parts/Column.svelte';
  import Paged from '../../parts/Paged.svelte';
  import Table from '../../parts/Table.svelte';

  const STATES = ['waiting', 'running', 'succeeded', 'failed'] as const;
  const counts = $derived(live.summary?.jobs ?? []);
</script>

{#if counts.length}
  <Card title="Jobs by site">
    <Paged items={counts} size={20}>
      {#snippet children(rows)}
        <Table {rows} key={(row) => `${row.namespace}/${row.site ?? ''}`}>
          {#snippet columns(row)}
            <Column heading="Namespace" {row}>{row.namespace}</Column>
            <Column heading="Site" {row}>
              {#if row.site}
                <a class="name" href={links.site(row.site)}>{row.site}</a>
              {:else}
                <span class="muted">no site yet</span>
              {/if}
            </Column>
            {#each STATES as state (state)}
              <Column heading={sentence(state)} class="number" {row}>{number(row[state])}</Column>
            {/each}
          {/snippet}
        </Table>
      {/snippet}
    </Paged>
  </Card>
{/if}
