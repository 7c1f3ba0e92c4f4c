// How sites are ranked, coloured and drawn.
import type { Flow, Pin } from '../map/Map.svelte';
import { GREY, shade } from './colors';
import { measure } from './format';
import { ago, live } from './live.svelte';
import type { App, Site } from './types';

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
  const { unit, lowerIsBetter } = live.metrics[metric] ?? {};
  const known = live.sites.map((site) => read(site, metric)).filter((value) => value !== null);
  const [low, high] = [Math.min(...known), Math.max(...known)];
  const rows = live.sites.map((site) => {
    const value = read(site, metric);
    const position = ((value ?? 0) - low) / (high - low);
    const badness = high > low ? (lowerIsBetter ? position : 1 - position) : 0;
    const isGrey = value === null || isDown(site);
    const row = {
      site,
      value,
      text: measure(value, unit),
      color: isGrey ? GREY : shade(badness),
      share: Math.abs(value ?? 0) / (Math.max(high, -low) || 1),
      isDown: isDown(site),
    };
    return { row, order: isGrey ? 2 : badness };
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
      text: isCutOff(site) && site.heardAt ? `${text}, ${ago(site.heardAt)}` : text,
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

/** The moves of an application that are under way. A copy without a successor is not one. */
export const movesOf = ({ copies }: App) =>
  copies.flatMap((old) => {
    if (old.role !== 'outgoing') return [];
    const next = copies.find(({ role, slot }) => role === 'active' && slot === old.slot);
    return next ? [{ from: old.site, to: next.site }] : [];
  });
