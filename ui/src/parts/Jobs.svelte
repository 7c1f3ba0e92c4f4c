<!-- @component When Jobs start that may wait. With `named`, each has a link to its application. -->
<script lang="ts">
  import { keyOf } from '../lib/api.svelte';
  import { moment } from '../lib/format';
  import type { App } from '../lib/types';
  import AppLink from './AppLink.svelte';
  import Card from './Card.svelte';
  import Column from './Column.svelte';
  import Paged from './Paged.svelte';
  import Table from './Table.svelte';

  let { apps, named = false }: { apps: App[]; named?: boolean } = $props();
  const jobs = $derived(
    apps
      .flatMap((app) => app.jobs.map((job) => ({ app, ...job })))
      .filter((job) => !named || job.state === 'Waiting')
      .sort((one, other) => Date.parse(one.start) - Date.parse(other.start)),
  );

  function start(job: (typeof jobs)[number]): string {
    if (job.barred) return `Cannot start at ${job.site}: ${job.cause}`;
    if (job.cause) return `Waits at ${job.site} for ${job.cause}`;
    if (job.held) return `Held by the power limit at ${job.site}`;
    const time = Date.parse(job.start);
    const isDeferred = job.app.transfer && job.state === 'Waiting' && time <= Date.now();
    return isDeferred ? 'After the move' : `${moment(time)} at ${job.site}`;
  }
</script>

{#if jobs.length}
  <Card title={named ? 'Waiting Jobs' : 'Jobs that may wait'}>
    <Paged items={jobs} size={5}>
      {#snippet children(rows)}
        <Table {rows} key={(job) => `${keyOf(job.app)}/${job.site}/${job.name}`}>
          {#snippet columns(row)}
            <Column heading="Job" {row}>
              {#if named}<AppLink app={row.app} />{/if}
              <p class={{ small: named, muted: named }}>{row.name}</p>
            </Column>
            <Column heading="Start" {row}>
              {start(row)}
              {#if !named}<span class="chip">{row.state.toLowerCase()}</span>{/if}
              {#if row.late}<span class="chip">late</span>{/if}
            </Column>
            <Column heading="Deadline" class="wide-only muted" {row}>
              {row.deadline === row.submitted ? '–' : moment(Date.parse(row.deadline))}
            </Column>
            <Column heading="Expected to save" {row}>
              {row.saves?.join(', ') || '–'}
              {#if row.saves?.length && row.guessed}<span class="chip">guessed</span>{/if}
            </Column>
          {/snippet}
        </Table>
      {/snippet}
    </Paged>
  </Card>
{/if}
