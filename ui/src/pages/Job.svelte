<script lang="ts">
  import { sentence } from '../lib/format';
  import { hasEnded, jobsPath, whyCommand } from '../lib/jobs';
  import { ago } from '../lib/live.svelte';
  import { remote } from '../lib/remote.svelte';
  import { links } from '../lib/route.svelte';
  import type { JobDetails } from '../lib/types';
  import Card from '../parts/Card.svelte';
  import Command from '../parts/Command.svelte';
  import Loaded from '../parts/Loaded.svelte';
  import Prose from '../parts/Prose.svelte';
  import Title from '../parts/Title.svelte';
  import Hours from './jobs/Hours.svelte';
  import Indexes from './jobs/Indexes.svelte';
  import JobSite from './jobs/JobSite.svelte';
  import JobState from './jobs/JobState.svelte';
  import Output from './jobs/Output.svelte';

  let { namespace, name }: { namespace: string; name: string } = $props();
  const answer = remote<JobDetails>(() => ({ path: jobsPath(namespace, name) }), 2);
</script>

<Title text="{namespace}/{name}">
  {#snippet below()}
    {#if answer.value}
      {const { row, plan } = $derived(answer.value)}
      <JobState {row} />
      <JobSite site={row.site} split={row.split} planned={plan?.site} />
      <span>created {ago(row.createdAt)}</span>
    {/if}
  {/snippet}
  <a class="button" href={links.jobsOf(namespace)}>All Jobs of {namespace}</a>
</Title>
<Loaded from={answer}>
  {#snippet children(job)}
    {const { row, why, trouble, choice, plan, weights } = $derived(job)}
    {const facts = $derived({
      waits: why.waits,
      cause: why.cause,
      placed: why.placed,
      site: choice,
    })}
    {#if trouble && !hasEnded(row)}<p class="note"><Prose text={trouble} /></p>{/if}
    <Card title="It {why.state}">
      <dl class="facts">
        {#each Object.entries(facts) as [term, text] (term)}
          {#if text}
            <dt>{sentence(term)}</dt>
            <dd><Prose {text} /></dd>
          {/if}
        {/each}
      </dl>
      <Command text={whyCommand(namespace, name)} />
    </Card>
    {#if why.array}<Indexes array={why.array} failed={why.failedIndexes} />{/if}
    {#if plan && plan.deadline !== plan.submitted}<Hours {plan} {weights} />{/if}
    <Output {namespace} {job} />
  {/snippet}
</Loaded>
