<!-- @component Logs in, follows the event stream, and shows the page that the URL names. -->
<script lang="ts">
  import { onMount, untrack } from 'svelte';
  import Header from './Header.svelte';
  import { messageOf, session } from './lib/api.svelte';
  import { duration } from './lib/format';
  import { follow, live } from './lib/live.svelte';
  import { logInFromAddress } from './lib/login';
  import { links, route } from './lib/route.svelte';
  import Application from './pages/Application.svelte';
  import Applications from './pages/Applications.svelte';
  import Job from './pages/Job.svelte';
  import Jobs from './pages/Jobs.svelte';
  import JobsBySite from './pages/JobsBySite.svelte';
  import Login from './pages/Login.svelte';
  import Overview from './pages/Overview.svelte';
  import Savings from './pages/Savings.svelte';
  import Site from './pages/Site.svelte';
  import Sites from './pages/Sites.svelte';
  import WhatIf from './pages/WhatIf.svelte';
  import Health from './parts/Health.svelte';
  import Title from './parts/Title.svelte';

  let isLoggingIn = $state(true);
  let loginError = $state('');
  const [page, first, second, third] = $derived(route.path.split('/'));
  const isOverview = $derived(page === '' || page === 'login');

  async function arrive() {
    await logInFromAddress().catch((error) => (loginError = messageOf(error)));
    isLoggingIn = false;
  }
  onMount(arrive);

  $effect(() => {
    if (isLoggingIn || !session.secret) return;
    loginError = '';
    const stop = new AbortController();
    untrack(() => follow(stop.signal));
    return () => stop.abort();
  });
</script>

<svelte:window onhashchange={arrive} />
<Header />
<main class="stack" tabindex="-1">
  {#if !isLoggingIn && !session.secret}
    <Login problem={loginError || session.ending} />
  {:else if !live.summary}
    <p class="empty" role="status">Connecting to the node… {live.problem}</p>
  {:else}
    {#if live.problem}
      <p class="note">
        <b role="alert">The connection to the node is interrupted.</b>
        These values are {duration(live.now - live.heardAt)} old. The page keeps trying.
        {#if live.sites.length > 1}
          Every other site has a dashboard too: run <code>krakectl dashboard</code> with its node as
          <code>--server</code>.
        {/if}
      </p>
    {/if}
    {#if !isOverview}<Health subject={[first, second, third].filter(Boolean).join('/')} />{/if}
    {#key route.path}
      <div class={['stack', { frozen: live.problem }]}>
        {#if isOverview}<Overview />
        {:else if page === 'apps' && second}<Application namespace={first} name={second} />
        {:else if page === 'apps'}<Applications />
        {:else if page === 'jobs' && second}
          <Job namespace={first} name={third ? `${second}/${third}` : second} />
        {:else if page === 'jobs' && first}<Jobs namespace={first} />
        {:else if page === 'jobs'}<JobsBySite />
        {:else if page === 'sites' && first}<Site name={first} />
        {:else if page === 'sites'}<Sites />
        {:else if page === 'savings'}<Savings />
        {:else if page === 'what-if'}<WhatIf />
        {:else}
          <Title text="No such page" />
          <p class="empty">
            Check the address, or go to the <a href={links.overview}>overview</a>.
          </p>
        {/if}
      </div>
    {/key}
  {/if}
</main>
<footer class="small muted">
  Map made with Natural Earth · <a href="/ui/licenses.txt">Licences</a>
</footer>

<style>
  main,
  footer {
    max-width: 96rem;
    width: 100%;
    margin: 0 auto;
    padding: 1.4rem clamp(0.75rem, 3vw, 2rem) 0;
  }
  footer {
    margin-top: auto;
    padding-block: 0.7rem;
  }
  .frozen {
    filter: grayscale(1);
  }
</style>
