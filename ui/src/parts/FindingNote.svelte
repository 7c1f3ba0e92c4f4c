<!-- @component A finding: how urgent, since when, what it affects, and what to do. -->
<script lang="ts">
  import { duration, moment, sentence } from '../lib/format';
  import { live } from '../lib/live.svelte';
  import { links } from '../lib/route.svelte';
  import type { Finding } from '../lib/types';
  import Prose from './Prose.svelte';
  import State from './State.svelte';

  /** `text` replaces the problem, where a headline has said a part of it. */
  let { finding, text }: { finding: Finding; text?: string } = $props();
  const LINKS_MAX = 6;
  const { severity, since, impact, help, sites, applications, job } = $derived(finding);
  const problem = $derived(text ?? finding.problem);
  function linkOfJob(name: string) {
    const [namespace, ...label] = name.split('/');
    return { name, href: links.job(namespace, label.join('/')) };
  }
  const affected = $derived([
    ...(job ? [linkOfJob(job)] : []),
    ...sites.map((name) => ({ name, href: links.site(name) })),
    // The page of a namespace's application does not have its Jobs.
    ...(job ? [] : applications).map((key) => {
      const [namespace, name] = key.split('/');
      return { name: key, href: links.app({ namespace, name }) };
    }),
  ]);
</script>

<div class={['note stack tight', { bad: severity === 'critical' }]} data-severity={severity}>
  <div class="row">
    <State state={sentence(severity)} />
    {#if problem}<b><Prose text={problem} /></b>{/if}
    {#if since}
      {const time = $derived(Date.parse(since))}
      <span class="small muted" title="Since {moment(time)}">for {duration(live.now - time)}</span>
    {/if}
    {#each affected.slice(0, LINKS_MAX) as { name, href }, index (index)}
      <a class="small" {href}>{name}</a>
    {/each}
    {#if affected.length > LINKS_MAX}<a class="small" href={links.apps}>and more</a>{/if}
  </div>
  {#if impact.length}<p class="small"><Prose text={`${impact.join('; ')}.`} /></p>{/if}
  <p class="small"><b>What to do:</b> <Prose text={help} /></p>
</div>

<style>
  a {
    overflow-wrap: anywhere;
  }
</style>
