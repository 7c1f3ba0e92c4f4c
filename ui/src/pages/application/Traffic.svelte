<!-- @component What the gateways have counted for an application. -->
<script lang="ts">
  import { keyOf } from '../../lib/api.svelte';
  import { count } from '../../lib/format';
  import { ago } from '../../lib/live.svelte';
  import { remote } from '../../lib/remote.svelte';
  import type { App, Traffic } from '../../lib/types';
  import Card from '../../parts/Card.svelte';
  import Loaded from '../../parts/Loaded.svelte';

  let { app }: { app: App } = $props();
  const answer = remote<Traffic>(
    () => ({ path: `/v1/traffic/${keyOf(app)}?consistency=local` }),
    5,
  );
  const isShown = $derived.by(() => {
    const traffic = answer.value;
    if (!traffic) return !!answer.error && app.addresses.length > 0;
    const gateways = traffic.gateways + traffic.unanswered.length + traffic.uncounted.length;
    const isUsed = traffic.requests + traffic.connections > 0 || !!traffic.lastError;
    return gateways > 0 && (isUsed || app.addresses.length > 0);
  });
</script>

{#if isShown}
  <Card title="Traffic">
    <Loaded from={answer}>
      {#snippet children(traffic)}
        {#if traffic.gateways}
          <p>
            <b>{count(traffic.requests, 'request')}</b>
            {#if traffic.connections}and <b>{count(traffic.connections, 'connection')}</b>{/if}
            in the last {traffic.minutes} minutes, at {count(traffic.gateways, 'gateway')}.
          </p>
        {/if}
        {#if traffic.errors}
          <p>Gateways had <b>{count(traffic.errors, 'error')}</b> in requests and connections.</p>
        {/if}
        {#if traffic.serverErrors}
          <p>
            The application answered <b>{count(traffic.serverErrors, 'request')}</b> with an error (5xx).
          </p>
        {/if}
        {#if traffic.lastError}
          {const { at, gateway, message, cause } = $derived(traffic.lastError)}
          <p class="small">
            The last error was {ago(at)} at the gateway of {gateway}: {message} ({cause})
          </p>
        {/if}
        {#if traffic.unanswered.length}
          <p class="small muted">
            Not included, because the gateway does not answer: {traffic.unanswered.join(', ')}
          </p>
        {/if}
        {#if traffic.uncounted.length}
          <p class="small muted">
            Not included, because the gateway has too many applications to count each:
            {traffic.uncounted.join(', ')}
          </p>
        {/if}
      {/snippet}
    </Loaded>
  </Card>
{/if}
