<script lang="ts">
  import { messageOf } from '../lib/api.svelte';
  import { sentence } from '../lib/format';
  import { logIn, visitIssuer } from '../lib/login';
  import { remote } from '../lib/remote.svelte';
  import Command from '../parts/Command.svelte';
  import Prose from '../parts/Prose.svelte';
  import Title from '../parts/Title.svelte';

  let { problem }: { problem: string } = $props();
  let token = $state('');
  const offer = remote<{ federation: string; issuers: [string][] }>(() => ({ path: '/v1/login' }));
  const attempt = (login: Promise<void>) => login.catch((error) => (problem = messageOf(error)));

  function submit(event: SubmitEvent) {
    event.preventDefault();
    attempt(logIn({ token: token.trim() }));
  }
</script>

<form class="card stack" onsubmit={submit}>
  <Title text="Log in to {offer.value?.federation ?? 'Krake'}" />
  {#if problem}<p class="note bad" role="alert"><Prose text={sentence(problem)} /></p>{/if}
  {#each offer.value?.issuers ?? [] as [issuer] (issuer)}
    <button type="button" onclick={() => attempt(visitIssuer(issuer))}>
      Continue with {issuer}
    </button>
  {/each}
  <label>
    Token <input type="password" autocomplete="off" required pattern=".*\S.*" bind:value={token} />
  </label>
  <button class="primary">Log in</button>
  <p class="small muted">If krakectl is logged in, this command opens the dashboard for you:</p>
  <Command text="krakectl dashboard" />
</form>

<style>
  form {
    width: min(27rem, 100%);
    margin: 9vh auto;
    padding: 1.75rem;
  }
</style>
