<!-- @component The bar above every page. -->
<script lang="ts">
  import { session } from './lib/api.svelte';
  import { sentence } from './lib/format';
  import { calm } from './lib/health';
  import { live } from './lib/live.svelte';
  import { logOut } from './lib/login';
  import { links, route } from './lib/route.svelte';
  import State from './parts/State.svelte';

  const PAGES = [
    ['Overview', links.overview],
    ['Applications', links.apps],
    ['Jobs', links.jobs],
    ['Sites', links.sites],
    ['Savings', links.savings],
    ['What if', links.whatIf],
  ];
  const THEME = 'krake.theme';
  let theme = $state(localStorage.getItem(THEME) ?? '');
  const summary = $derived(session.secret ? live.summary : undefined);
  const health = $derived(
    live.problem
      ? 'Offline'
      : sentence(
          live.troubles[0]?.severity ??
            (calm(live.apps) === calm([]) ? 'all is well' : 'progressing'),
        ),
  );
  const current = $derived(links.overview + route.path.split('/')[0]);

  $effect(() => {
    document.documentElement.dataset.theme = theme;
  });

  function switchTheme() {
    const ofSystem = matchMedia('(prefers-color-scheme: dark)').matches ? 'dark' : 'light';
    const other = (theme || ofSystem) === 'dark' ? 'light' : 'dark';
    // After a switch back, the page follows the system again.
    theme = other === ofSystem ? '' : other;
    localStorage.setItem(THEME, theme);
  }
</script>

<header>
  <div class="row">
    <a class="name brand" href={links.overview}>
      <img src="/ui/icon.svg" alt="" width="28" height="28" />Krake
    </a>
    {#if summary}
      <span class="chip wide-only">{summary.federation.name}</span>
      <nav aria-label="Pages">
        {#each PAGES as [name, href] (href)}
          <a {href} aria-current={href === current ? 'page' : undefined}>{name}</a>
        {/each}
      </nav>
    {/if}
    <div class="row small end">
      {#if summary}
        <a class="health" href={links.overview} aria-label="Health: {health}">
          <State state={health} />
        </a>
        <span class="muted wide-only">{summary.user.name} at {summary.federation.servedBy}</span>
      {/if}
      <button class="small" aria-label="Switch between light and dark" onclick={switchTheme}>
        ◐
      </button>
      {#if session.secret}<button class="small" onclick={logOut}>Log out</button>{/if}
    </div>
  </div>
</header>

<style>
  header {
    background: var(--card);
    border-bottom: 1px solid var(--line);
  }
  header > div {
    max-width: 96rem;
    margin: auto;
    padding: 0.65rem clamp(0.75rem, 3vw, 2rem);
  }
  .brand {
    display: flex;
    align-items: center;
    gap: 0.5rem;
    font-size: 1.15rem;
  }
  .health {
    text-decoration: none;
  }
  .end {
    margin-left: auto;
  }
  nav {
    display: flex;
    flex-wrap: wrap;
    gap: 0.15rem;
    margin-left: 1rem;
  }
  nav a {
    padding: 0.4rem clamp(0.25rem, 1.2vw, 0.8rem);
    font-weight: 500;
    color: var(--muted);
    text-align: center;
    text-decoration: none;
    border-radius: 8px;
  }
  nav a:hover {
    color: var(--text);
  }
  nav a[aria-current] {
    color: var(--accent);
    background: color-mix(in srgb, var(--accent) 10%, transparent);
  }
  @media (max-width: 1000px) {
    nav {
      order: 1;
      width: 100%;
      margin: 0;
      font-size: 0.93rem;
    }
    nav a {
      flex: auto;
    }
  }
</style>
