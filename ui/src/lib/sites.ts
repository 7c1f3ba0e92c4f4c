// How sites are ranked, coloured and drawn.
import type { Flow, Pin } from '../map/Map.svelte';
import { GREY, badnessOf, shade } from './colors';
import { count } from './format';
import { fullness, percentFull } from './fullness';
import { ago, live } from './live.svelte';
import type { Site } from './types';
import { measure } from './words';

const CUT_OFF = ['Suspect', 'Lost', 'Restarting', 'Unknown'];

/** Whether the values of a site are only the last ones that arrived. */
export const isCutOff = (site?: Site) => !!site && CUT_OFF.includes(site.state);

export const isSilent = (site: string) => isCutOff(live.siteByName.get(site));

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

/** The user's applications and running Jobs at a site. It names only what is there. */
export function guestsOf(site: string, apps = count(live.appsAt.get(site) ?? 0, 'application')) {
  const jobs = live.jobsAt.get(site);
  return [live.appsAt.has(site) && apps, jobs && count(jobs, 'Job')].filter(Boolean).join(', ');
}

/**
 * The marks for the map. Their order is by name, so that labels stay when values change. `apps` are
 * the numbers of a scenario, which does not say how full a site would be.
 */
export const pinsOf = (ranked: Ranked[], apps?: Map<string, number>): Pin[] =>
  ranked
    .filter(({ site }) => hasPlace(site))
    .map(({ site, color, text, isDown }): Pin => {
      const size = (apps ?? live.appsAt).get(site.name) ?? 0;
      const guests = apps ? count(size, 'application') : guestsOf(site.name);
      const full = apps || isDown ? undefined : fullness(site);
      const line = isCutOff(site) ? [site.state.toLowerCase(), guests] : [text, percentFull(full)];
      return {
        name: site.name,
        place: [site.location.longitude, site.location.latitude],
        color,
        text: line.filter(Boolean).join(', '),
        guests: isCutOff(site) ? '' : guests,
        apps: size + (apps ? 0 : (live.jobsAt.get(site.name) ?? 0)),
        full,
        state: site.state,
        isDown,
      };
    })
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
