<!-- @component The backends of a site, and the room in each. -->
<script lang="ts">
  import { number, roughly } from '../../lib/format';
  import type { Site } from '../../lib/types';
  import Card from '../../parts/Card.svelte';
  import Prose from '../../parts/Prose.svelte';
  import State from '../../parts/State.svelte';

  let { site }: { site: Site } = $props();
  const RESOURCES = [
    { key: 'cpuMillis', name: 'CPU', unit: 'cores', size: 1000 },
    { key: 'memoryBytes', name: 'Memory', unit: 'GiB', size: 2 ** 30 },
    { key: 'pods', name: 'Pods', unit: '', size: 1 },
  ] as const;
</script>

<Card title="Backends and capacity">
  {#each site.backends as { name, platform, healthy, message, total, free } (name)}
    <div class="row">
      <h3>{name}</h3>
      {#if platform}<span class="chip">{platform}</span>{/if}
      <State state={healthy ? 'Healthy' : 'Unhealthy'} />
    </div>
    {#if message}<p class="note small"><Prose text={message} /></p>{/if}
    {#each RESOURCES.filter(({ key }) => total[key]) as { key, name, unit, size } (key)}
      <div class="stack tight">
        <p class="row apart small">
          {name}
          <span class="muted">
            {roughly((total[key] - free[key]) / size, 1)} of {number(total[key] / size)}
            {unit} used
          </span>
        </p>
        <div class="meter"><span style:width="{(1 - free[key] / total[key]) * 100}%"></span></div>
      </div>
    {/each}
  {:else}
    <p class="empty">This site reports no backend. Add one to the configuration of its node.</p>
  {/each}
</Card>
