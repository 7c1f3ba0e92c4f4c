<!-- @component How many plain Jobs each namespace has at each site. -->
<script lang="ts">
  import { number, sentence } from '../../lib/format';
  import { live } from '../../lib/live.svelte';
  import { links } from '../../lib/route.svelte';
  import Card from '../../parts/Card.svelte';
  import Column from '../../parts/Column.svelte';
  import Paged from '../../parts/Paged.svelte';
  import Table from '../../parts/Table.svelte';
  import JobSite from '../jobs/JobSite.svelte';

  const STATES = ['waiting', 'running', 'succeeded', 'failed'] as const;
  const counts = $derived(live.summary?.jobs ?? []);
</script>

{#if counts.length}
  <Card title="Jobs by site">
    <Paged items={counts} size={20}>
      {#snippet children(rows)}
        <div class="counts">
          <Table {rows} key={(row) => `${row.namespace}/${row.site ?? ''}/${row.split}`}>
            {#snippet columns(row)}
              <Column heading="Namespace" {row}>
                <a href={links.jobsOf(row.namespace)}>{row.namespace}</a>
              </Column>
              <Column heading="Site" {row}>
                <JobSite site={row.site} split={row.split} />
              </Column>
              {#each STATES as state (state)}
                <Column heading={sentence(state)} class="number" {row}>{number(row[state])}</Column>
              {/each}
            {/snippet}
          </Table>
        </div>
      {/snippet}
    </Paged>
  </Card>
{/if}

<style>
  /* On a phone, the four numbers get a line of their own. */
  @media (max-width: 700px) {
    .counts :global(tr) {
      display: grid;
      grid-template-columns: repeat(4, minmax(0, 1fr));
    }
    .counts :global(tr > :not(.number)) {
      grid-column: span 2;
      overflow-wrap: anywhere;
    }
    .counts :global(.number) {
      padding: 0 0 0.55rem;
      border: 0;
    }
  }
</style>
