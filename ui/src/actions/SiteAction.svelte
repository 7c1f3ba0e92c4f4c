<!-- @component Cordons, drains or uncordons a site. -->
<script lang="ts" module>
  const SPECS = {
    Cordon: { cordoned: true },
    Drain: { cordoned: true, draining: true },
    Uncordon: { cordoned: false, draining: false },
  };
  export type Verb = keyof typeof SPECS;
</script>

<script lang="ts">
  import { ask, keyOf, merge, nameOf } from '../lib/api.svelte';
  import { number } from '../lib/format';
  import { live } from '../lib/live.svelte';
  import type { Simulation } from '../lib/types';
  import Paged from '../parts/Paged.svelte';
  import Dialog from './Dialog.svelte';

  let { site, verb, onclose }: { site: string; verb: Verb; onclose: () => void } = $props();
  const apps = $derived(live.apps.filter((app) => app.sites.includes(site)));
  const change = (isDryRun: boolean) =>
    merge(`/apis/krake.dev/v1/sites/${site}`, { spec: SPECS[verb] }, isDryRun);

  /** For a drain: what would become of each application, if the site were gone. */
  async function makePlan() {
    await change(true);
    if (verb !== 'Drain') return new Map<string, string>();
    // A site must be drainable also when the node is too busy for a simulation.
    const answer = await ask<Simulation>('/v1/simulate', { body: { fail: [site], set: [] } }).catch(
      () => {},
    );
    return new Map([
      ...(answer?.moves ?? []).map((app) => [keyOf(app), `moves, probably to ${app.to}`] as const),
      ...(answer?.unplaced ?? []).map((app) => [keyOf(app), `may stay: ${app.reason}`] as const),
    ]);
  }
  const plan = $derived(makePlan());
</script>

<Dialog
  title="{verb} {site}"
  {verb}
  {plan}
  {onclose}
  run={() => change(false)}
  command="krakectl site {verb.toLowerCase()} {site}"
>
  {#snippet children(fates)}
    {#if verb === 'Uncordon'}
      <p class="note good">{site} takes applications again. A drain ends.</p>
    {:else if verb === 'Cordon'}
      <p class="note">{site} takes no new applications. Those that run there keep running.</p>
    {:else}
      <p class="note">
        {site} takes no new applications, and hands over those that can move. It runs {apps.length
          ? number(apps.length)
          : 'none'} of your applications.
      </p>
      <Paged items={apps} size={10}>
        {#snippet children(rows)}
          <ul class="lines">
            {#each rows as app (keyOf(app))}
              <li>
                <b>{nameOf(app)}</b>
                {#if app.stays}stays: it has data, is pinned, or must not migrate
                {:else}{fates.get(keyOf(app)) ??
                    'moves if another site fits'}{#if app.data.length && app.dataFollows}. Its
                    volumes are copied first.{:else if app.data.length}. <b>
                      Its data does not move: elsewhere it starts with empty volumes.
                    </b>{/if}{/if}
              </li>
            {/each}
          </ul>
        {/snippet}
      </Paged>
    {/if}
  {/snippet}
</Dialog>
