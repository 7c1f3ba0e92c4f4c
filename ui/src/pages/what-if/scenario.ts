// The scenario is in the URL, in the words of `krakectl simulate`.
import { word } from '../../lib/format';
import { route } from '../../lib/route.svelte';
import type { Scenario, Setting } from '../../lib/types';

const textOf = ({ site, metric, value }: Setting) => `${site}:${metric}=${value}`;

export const readScenario = (): Scenario => ({
  fail: route.all('fail'),
  set: route.all('set').flatMap((text) => {
    const [, site, metric, value] = /^(.+?):(.+)=(.+)$/.exec(text) ?? [];
    return Number.isFinite(+value) ? [{ site, metric, value: +value }] : [];
  }),
});

export const settingOf = ({ set }: Scenario, site: string, metric: string) =>
  set.find((one) => one.site === site && one.metric === metric);

export function setFailed(site: string, isFailed: boolean) {
  const others = route.all('fail').filter((name) => name !== site);
  route.set({ fail: isFailed ? [...others, site] : others });
}

/** Without a value, the site has its real one again. */
export function setMetric(site: string, metric: string, value?: number) {
  const others = readScenario().set.filter((one) => one.site !== site || one.metric !== metric);
  const all = value === undefined ? others : [...others, { site, metric, value }];
  route.set({ set: all.map(textOf) });
}

export const commandOf = ({ fail, set }: Scenario) =>
  [
    'krakectl simulate',
    ...fail.map((site) => `--fail ${word(site)}`),
    ...set.map((setting) => `--set ${word(textOf(setting))}`),
  ].join(' ');
