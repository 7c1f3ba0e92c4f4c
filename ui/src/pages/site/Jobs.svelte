<!-- @component The plain Jobs and the parts of arrays that a site runs, or has accepted. -->
<script lang="ts">
  import { keyOf } from '../../lib/api.svelte';
  import { remote } from '../../lib/remote.svelte';
  import type { SiteJob } from '../../lib/types';
  import Card from '../../parts/Card.svelte';
  import Column from '../../parts/Column.svelte';
  import JobLink from '../../parts/JobLink.svelte';
  import Limits from '../../parts/Limits.svelte';
  import Loaded from '../../parts/Loaded.svelte';
  import Paged from '../../parts/Paged.svelte';
  import Table from '../../parts/Table.svelte';

  let { name }: { name: string } = $props();
  const answer = remote<SiteJob[]>(() => ({ path: `/v1/sites/${name}/jobs` }), 5);
</script>

<Card title="Jobs">
  <Loaded from={answer}>
    {#snippet children(jobs)}
      {#if jobs.length}
        <Paged items={jobs} size={20}>
          {#snippet children(rows)}
            <Table {rows} key={keyOf}>
              {#snippet columns(row)}
                <Column heading="Job" {row}>
                  <JobLink namespace={row.namespace} name={row.name} />
                </Column>
                <Column heading="State" {row}>{row.state}</Column>
              {/snippet}
            </Table>
          {/snippet}
        </Paged>
      {:else}
        <p class="empty">None of your Jobs runs here.</p>
      {/if}
    {/snippet}
  </Loaded>
  <Limits />
</Card>
