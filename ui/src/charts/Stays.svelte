<!-- @component Where an application ran: one lane for each site. -->
<script lang="ts">
  import { chartTime } from '../lib/live.svelte';
  import type { Report } from '../lib/types';

  let { report }: { report: Report } = $props();
  const [start, end] = $derived([Date.parse(report.since), Date.parse(report.until)]);
  const sites = $derived([...new Set(report.stays.map((stay) => stay.site))]);
  const percent = (time: number) => Math.max((time - start) / (end - start), 0) * 100;
</script>

<div class="stack tight">
  <h3>Sites</h3>
  <dl class="facts small">
    {#each sites as site (site)}
      <dt>{site}</dt>
      <dd>
        {#each report.stays.filter((stay) => stay.site === site) as stay, index (index)}
          {const [from, to] = $derived([
            Date.parse(stay.from),
            stay.to ? Date.parse(stay.to) : end,
          ])}
          <span
            role="img"
            title="{chartTime(from)} to {stay.to ? chartTime(to) : 'now'}"
            style:left="{percent(from)}%"
            style:right="{100 - percent(to)}%"
          ></span>
        {/each}
      </dd>
    {/each}
    <dt><span class="unseen">Period</span></dt>
    <dd class="row apart muted axis">
      <time>{chartTime(start)}</time><time>{chartTime(end)}</time>
    </dd>
  </dl>
</div>

<style>
  dd:not(.axis) {
    position: relative;
    border-radius: 5px;
    background: var(--soft);
  }
  dd span {
    position: absolute;
    inset-block: 0;
    min-width: 2px;
    border-radius: 5px;
    background: var(--series-0);
  }
</style>
