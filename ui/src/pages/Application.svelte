<script lang="ts">
  import Confirm from '../actions/Confirm.svelte';
  import Delete from '../actions/Delete.svelte';
  import Move from '../actions/Move.svelte';
  import { isNamespace, keyOf, nameOf } from '../lib/api.svelte';
  import { ago, live, mayEdit, mayList } from '../lib/live.svelte';
  import { links } from '../lib/route.svelte';
  import AppSites from '../parts/AppSites.svelte';
  import AppState from '../parts/AppState.svelte';
  import Jobs from '../parts/Jobs.svelte';
  import Prose from '../parts/Prose.svelte';
  import Title from '../parts/Title.svelte';
  import Data from './application/Data.svelte';
  import Events from './application/Events.svelte';
  import History from './application/History.svelte';
  import Manifests from './application/Manifests.svelte';
  import Placement from './application/Placement.svelte';
  import Pods from './application/Pods.svelte';
  import Revisions from './application/Revisions.svelte';
  import Traffic from './application/Traffic.svelte';

  let { namespace, name }: { namespace: string; name: string } = $props();
  const key = $derived({ namespace, name });
  const app = $derived(live.appByKey.get(keyOf(key)));
  const cause = $derived(app?.health.cause);
  const isOnTop = $derived(!!cause && live.troubles[0]?.problem.startsWith(cause.slice(0, -1)));
  let action = $state<'confirm' | 'move' | 'delete'>();
  const onclose = () => (action = undefined);
</script>

{#if app}
  <Title text={nameOf(key)}>
    {#snippet below()}
      <AppState {app} />
      {#if app.sites.length}<span>at <AppSites {app} /></span>{/if}
      {#if app.several && app.ready}<span class="chip">{app.ready} ready</span>{/if}
      {#if isNamespace(app)}<span class="chip">namespace</span>{/if}
      {#if app.pin}<span class="chip">pinned to {app.pin}</span>{/if}
      <span>created {ago(app.createdAt)}</span>
    {/snippet}
    {#if mayEdit(namespace)}
      {#if app.loss !== null}<button onclick={() => (action = 'confirm')}>
          Confirm the loss…
        </button>{/if}
      {#if !app.several}<button onclick={() => (action = 'move')}>Move…</button>{/if}
      {#if !isNamespace(app) || app.health.phase === 'Empty'}
        <button class="danger" onclick={() => (action = 'delete')}>Delete…</button>
      {/if}
    {/if}
  </Title>
  {#if app.loss !== null}
    <p class="note bad"><b>It has started without its data:</b> <Prose text={app.loss} /></p>
  {/if}
  {#if cause && !isOnTop && app.loss === null}<div
      class={['note', { bad: app.health.state === 'down' }]}
    >
      <p><Prose text={cause} /></p>
      {#if app.health.next}<p class="small"><Prose text={app.health.next} /></p>{/if}
    </div>{/if}
  {#if app.wishes}<p class="note">Preferences not met: <Prose text={app.wishes} /></p>{/if}
  <Data {app} />
  {#if mayList(namespace)}
    <div class="sides">
      <Pods {app} />
      <Events {app} />
    </div>
    <Jobs apps={[app]} />
    <Placement {app}><Traffic {app} /><Revisions {app} /></Placement>
    <Manifests {app} />
    <History {app} />
  {:else}
    <Jobs apps={[app]} />
    <p class="empty">
      You see this application as the operator of its site. Its pods, events, decisions and history
      need the role <code>view</code> in the namespace {namespace}.
    </p>
  {/if}
{:else}
  <Title text={nameOf(key)} />
  <p class="empty">
    {mayList(namespace)
      ? 'This application does not exist.'
      : `You have no permission to list the applications of the namespace ${namespace}.`}
    <a href={links.apps}> Show all applications. </a>
  </p>
{/if}
{#if action === 'confirm'}<Confirm app={key} {onclose} />{/if}
{#if action === 'move'}<Move app={key} {onclose} />{/if}
{#if action === 'delete'}<Delete app={key} {onclose} />{/if}
