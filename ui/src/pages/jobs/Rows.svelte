<!-- @component One page of a namespace's Jobs, each with its reason. -->
<script lang="ts">
  import { duration, sentence } from '../../lib/format';
  import { hasEnded, reasonOf } from '../../lib/jobs';
  import { live } from '../../lib/live.svelte';
  import { links } from '../../lib/route.svelte';
  import type { JobRow } from '../../lib/types';
  import Column from '../../parts/Column.svelte';
  import Prose from '../../parts/Prose.svelte';
  import Table from '../../parts/Table.svelte';
  import { detailsOf } from './details.svelte';
  import JobSite from './JobSite.svelte';
  import JobState from './JobState.svelte';
  import Progress from './Progress.svelte';

  let { namespace, rows }: { namespace: string; rows: JobRow[] } = $props();
  const answerOf = detailsOf(
    () => namespace,
    () => rows,
  );
</script>

<div class="jobs">
  <Table {rows} key={(row) => row.name}>
    {#snippet columns(row)}
      <Column heading="Job" {row}>
        <a class="name" href={links.job(namespace, row.name)}>{row.name}</a>
      </Column>
      <Column heading="State" {row}><JobState {row} /></Column>
      <Column heading="Site" class="wide-only" {row}>
        <JobSite site={row.site} split={row.split} planned={answerOf(row)?.details?.plan?.site} />
      </Column>
      <Column heading="Reason" class="small below" {row}>
        {const answer = $derived(answerOf(row))}
        <div class="stack tight reason">
          {#if answer?.details}
            {const { why, plan } = $derived(answer.details)}
            {const reason = $derived(reasonOf(answer.details))}
            {#if why.array}<Progress
                array={why.array}
                age={hasEnded(row) ? 0 : live.now - answer.at}
              />{/if}
            {#if reason}<p><Prose text={reason} /></p>{/if}
            {#if plan?.saves?.length}
              <p class="muted">Expected to save <Prose text={plan.saves.join(', ')} /></p>
            {/if}
          {:else}
            <p class="muted" aria-busy={!answer}>{sentence(answer?.error ?? '…')}</p>
          {/if}
        </div>
      </Column>
      <Column heading="Age" class="wide-only number muted" {row}>
        {duration(live.now - Date.parse(row.createdAt))}
      </Column>
    {/snippet}
  </Table>
</div>

<style>
  /* A fixed width keeps the columns in place while the reasons arrive. */
  .reason {
    width: min(44rem, 42vw);
  }
  .name {
    overflow-wrap: anywhere;
  }
  /* On a phone, the reason gets a line of its own. */
  @media (max-width: 700px) {
    .jobs :global(tr) {
      display: grid;
      grid-template-columns: minmax(0, 1fr) auto;
    }
    .jobs :global(.below) {
      grid-column: 1 / -1;
      padding: 0 0 0.55rem;
      border: 0;
    }
    .reason {
      width: auto;
    }
  }
</style>
