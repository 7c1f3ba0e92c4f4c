// How sites are ranked, coloured and drawn.
import type { Flow, Pin } from '../map/Map.svelte';
import { GREY, badnessOf, shade } from './colors';
import { count } from './format';
import { ago, live } from './live.svelte';
import type { Site } from './types';
import { measure } from './words';

const CUT_OFF = ['Suspect', 'Lost', 'Restarting', 'Unknown'];

/** Whether the values of a site are only the last ones that arrived. */
export const isCutOff = (site?: Site) => !!site && CUT_OFF.includes(site.state);

export function stateOf(site: Site): string {
  if (site.state !== 'Alive') return site.state;
  if (site.backends.some((backend) => !backend.healthy)) return 'Degraded';
  return site.cordoned ? 'Cordoned' : 'Alive';
}

export const lastHeard = (site: Site) =>
  site.heardAt ? `heard ${ago(site.heardAt)}` : 'no report';

export const valueOf = (site: Site, metric: string) => site.metrics[metric]?.value ?? null;

/** The wanted metric if it is defined, else carbon, else any. */
export const metricOr = (wanted: string) =>
  [wanted, 'carbon'].find((name) => name in live.metrics) ?? Object.keys(live.metrics)[0] ?? '';

export interface Ranked {
  site: Site;
  value: number | null;
  text: string;
  color: string;
  /** The value, as a share of the largest one. */
  share: number;
  isDown: boolean;
}

/** All sites by a metric, best first. Those that are down or have no value come last. */
export function rank(metric: string, read = valueOf, isDown = isCutOff): Ranked[] {
  const range = live.metrics[metric];
  const largest = Math.max(...live.sites.map((site) => Math.abs(read(site, metric) ?? 0)));
  const rows = live.sites.map((site) => {
    const value = read(site, metric);
    const isGrey = value === null || !range || isDown(site);
    const row = {
      site,
      value,
      text: measure(value, range),
      color: isGrey ? GREY : shade(badnessOf(value, range)),
      share: Math.abs(value ?? 0) / (largest || 1),
      isDown: isDown(site),
    };
    return { row, order: isGrey ? Number.MAX_VALUE : range.lowerIsBetter ? value : -value };
  });
  return rows.sort((a, b) => a.order - b.order).map(({ row }) => row);
}

export const hasPlace = ({ location }: Site) => !!(location.latitude || location.longitude);

/** The marks for the map. Their order is by name, so that labels stay when values change. */
export const pinsOf = (ranked: Ranked[], apps = live.appsAt): Pin[] =>
  ranked
    .filter(({ site }) => hasPlace(site))
    .map(({ site, color, text, isDown }): Pin => ({
      name: site.name,
      place: [site.location.longitude, site.location.latitude],
      color,
      text: isCutOff(site)
        ? `${site.state.toLowerCase()}, ${count(apps.get(site.name) ?? 0, 'application')}`
        : text,
      apps: apps.get(site.name) ?? 0,
      state: site.state,
      isDown,
    }))
    .sort((a, b) => (a.name < b.name ? -1 : 1));

/** One arc for each pair of sites. */
export function flowsOf(moves: { from: string | null; to: string; isActive: boolean }[]): Flow[] {
  const flows = new Map<string, Flow>();
  for (const { from, to, isActive } of moves) {
    if (!from) continue;
    const had = flows.get(`${from} ${to}`);
    const size = (had?.size ?? 0) + 1;
    flows.set(`${from} ${to}`, { from, to, size, isActive: isActive || !!had?.isActive });
  }
  return [...flows.values()];
}
