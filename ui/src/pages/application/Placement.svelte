<!-- @component Where an application runs, and why. -->
<script lang="ts">
  import type { Snippet } from 'svelte';
  import ScoreBars from '../../charts/ScoreBars.svelte';
  import { argument, keyOf } from '../../lib/api.svelte';
  import { addresses, moment, withLocalPort } from '../../lib/format';
  import { isRefused } from '../../lib/health';
  import { ago, live } from '../../lib/live.svelte';
  import { remote } from '../../lib/remote.svelte';
  import { links, route } from '../../lib/route.svelte';
  import { isCutOff, isSilent, lastHeard } from '../../lib/sites';
  import type { App, Why } from '../../lib/types';
  import Card from '../../parts/Card.svelte';
  import Choice from '../../parts/Choice.svelte';
  import Loaded from '../../parts/Loaded.svelte';
  import Prose from '../../parts/Prose.svelte';
  import State from '../../parts/State.svelte';

  let { app, children: more }: { app: App; children: Snippet } = $props();
  const VIEWS = { '': 'as stored with the decision', now: 'as they are now' };
  const answer = remote<Why>(
    () => ({ path: `/v1/why/${keyOf(app)}?consistency=local`, version: app.version }),
    5,
  );
  const isNow = $derived(route.get('why') === 'now' && !!answer.value?.now);
  const slots = $derived((isNow ? answer.value?.nowSlots : answer.value?.slots) ?? []);
  const slot = $derived(slots.find((one) => `${one.slot}` === route.get('slot')) ?? slots.at(0));
  const slotNames = $derived(
    Object.fromEntries(slots.map((one) => [one.slot, one.chosen?.site ?? 'without a site'])),
  );
  /** A gateway that runs. Its constraints certainly allow one at its own site. */
  const gateway = $derived.by(() => {
    const own = app.sites.flatMap((name) => live.siteByName.get(name) ?? []);
    const sites = [...own, ...live.sites].filter((site) => !isCutOff(site));
    const all = sites.flatMap((site) => site.backends.flatMap((backend) => backend.gateway ?? []));
    return all.find(({ silent, localHttpPort }) => !silent && localHttpPort);
  });
</script>

<div class="sides">
  <Card title="Why here, and why not there">
    {#snippet controls()}
      {#if slot}<Choice label="Copy" name="slot" options={slotNames} value={`${slot.slot}`} />{/if}
      {#if answer.value?.now}<Choice label="Numbers" name="why" options={VIEWS} />{/if}
    {/snippet}
    <Loaded from={answer}>
      {#snippet children(why)}
        {const decision = $derived(slot ?? (isNow ? why.now : why.decision))}
        {#if decision}
          {const site = $derived(decision.chosen?.site)}
          {#if site && isSilent(site)}
            {const reason = $derived(`${site} does not answer. These numbers assume that it runs.`)}
            <ScoreBars decision={{ ...decision, reason }} />
          {:else}
            {#if why.moves}<p><b>It moves</b> <Prose text={why.moves} /></p>{/if}
            <ScoreBars {decision} />
          {/if}
          <p class="small muted">
            {isNow ? 'Computed' : 'Decided'} by {decision.decidedBy} on {moment(
              Date.parse(decision.decidedAt),
            )}.
          </p>
        {:else}
          <p class="empty">No decision is stored yet. It appears here as soon as it is made.</p>
        {/if}
      {/snippet}
    </Loaded>
  </Card>
  <div class="stack">
    {#if app.rollout}
      <Card title="Rollout">
        <p><Prose text={app.rollout.message} /></p>
        <p class="small muted">
          Has the newest revision: {app.rollout.updated.join(', ') || 'no site'}
        </p>
        <p class="small muted">Waits for it: {app.rollout.waiting.join(', ') || 'no site'}</p>
        {#if app.rollout.state !== 'Progressing'}
          <p class="small">To go on: <code>krakectl rollout resume {argument(app)}</code></p>
        {/if}
      </Card>
    {/if}
    <Card title="Copies">
      <Loaded from={answer}>
        {#snippet children({ copies })}
          <ul class="lines">
            {#each copies as copy, index (index)}
              {const site = $derived(live.siteByName.get(copy.site))}
              <li class={{ stale: isCutOff(site) }}>
                <div class="row apart">
                  <a class="name" href={links.site(copy.site)}>{copy.site}</a>
                  <State state={isRefused(app, copy) ? 'Refused' : copy.state} />
                </div>
                <p class="small muted">
                  {copy.role}, {isRefused(app, copy) ? 'no pod' : `${copy.ready} ready`}, changed {ago(
                    copy.since,
                  )}
                  {#if site && isCutOff(site)}(site {lastHeard(site)}){/if}
                </p>
                {#if copy.message}<p class="small"><Prose text={copy.message} /></p>{/if}
              </li>
            {:else}
              <li class="empty">No site has a copy.</li>
            {/each}
          </ul>
        {/snippet}
      </Loaded>
    </Card>
    <Card title="Address">
      {#each addresses(app.addresses) as name (name)}
        {const address = $derived(withLocalPort(name, gateway))}
        {#if address.startsWith('https://') && !address.includes('*')}
          <p><a href={address} target="_blank" rel="noreferrer">{address}</a></p>
        {:else}
          <p><code class="chip">{address}</code></p>
        {/if}
      {:else}
        <p class="muted">
          It has no public address. Add <code>spec.expose</code> to publish a Service.
        </p>
      {/each}
    </Card>
    {@render more()}
  </div>
</div>
