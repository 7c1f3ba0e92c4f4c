<!-- @component The report for each application, namespace or site. -->
<script lang="ts">
  import { number, sentence } from '../../lib/format';
  import { BASELINES, CARBON, COST, ENERGY, chosenBaseline, saved } from '../../lib/report';
  import { links } from '../../lib/route.svelte';
  import type { Report } from '../../lib/types';
  import Card from '../../parts/Card.svelte';
  import Choice from '../../parts/Choice.svelte';
  import Paged from '../../parts/Paged.svelte';

  let { report, groups, by }: { report: Report; groups: Record<string, string>; by: string } =
    $props();
  const COLUMNS = ['Energy', 'Carbon', 'Cost', 'Carbon saved', 'Cost saved', 'Moves'];
  const baseline = $derived(chosenBaseline());
  const linkTo = (name: string) =>
    ({
      app: `${links.apps}/${name}`,
      namespace: `${links.apps}?namespace=${name}`,
      site: links.site(name.split('/')[0]),
    })[report.by];
</script>

<Card title="In detail">
  {#snippet controls()}
    <div class="row">
      <Choice label="By" name="by" options={groups} value={by} />
      <Choice label="Against the" name="baseline" options={BASELINES} value={baseline} />
    </div>
  {/snippet}
  <Paged items={report.groups} size={20} name="page">
    {#snippet children(rows)}
      <div class="scroll">
        <table>
          <thead>
            <tr>
              <th>{sentence(groups[report.by])}</th>
              {#each COLUMNS as text (text)}
                <th class="number">{text}</th>
              {/each}
            </tr>
          </thead>
          <tbody>
            {#each rows as group (group.name)}
              <tr>
                <td><a class="name" href={linkTo(group.name)}>{group.name}</a></td>
                {#each [ENERGY, CARBON, COST] as { key, format } (key)}
                  <td class="number">{format(group.actual[key])}</td>
                {/each}
                {#each [CARBON, COST] as { key, format } (key)}
                  <td class="number"><b>{format(saved(group, baseline, key))}</b></td>
                {/each}
                <td class="number">{number(group.moves)}</td>
              </tr>
            {/each}
          </tbody>
        </table>
      </div>
    {/snippet}
  </Paged>
</Card>
