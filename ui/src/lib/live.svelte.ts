// The state of the federation, kept current by one event stream.
import { keyOf, messageOf, pieces, send } from './api.svelte';
import { duration, moment, playedTime } from './format';
import type { App, Site, Update } from './types';

/** A node sends an event every second. After this long without one, the stream is broken. */
const SILENCE_MILLIS = 10_000;
const RETRY_MILLIS = 1000;

/** The parts of the federation's state that an event replaces as a whole. */
type Summary = Required<
  Pick<Update, 'user' | 'federation' | 'metrics' | 'findings' | 'moves' | 'jobs'>
>;

class Live {
  /** Absent until the first event. */
  summary = $state.raw<Summary>();
  siteByName = $state.raw(new Map<string, Site>());
  appByKey = $state.raw(new Map<string, App>());
  roundTrips = $state.raw<Record<string, Record<string, number>>>({});
  /** The node's clock, which may differ from the browser's. */
  now = $state(0);
  /** The node's clock at the last event. */
  heardAt = $state(0);
  /** Why the stream is interrupted. Empty while it works. */
  problem = $state('');

  metrics = $derived(this.summary?.metrics ?? {});
  user = $derived(this.summary?.user);
  sites = $derived([...this.siteByName.values()].sort((a, b) => (a.name < b.name ? -1 : 1)));
  apps = $derived([...this.appByKey.keys()].sort().map((key) => this.appByKey.get(key)!));
  troubles = $derived(this.summary?.findings ?? []);
  /** The start and the end of the day that a testnet plays, or nothing. */
  playedDay = $derived(this.summary?.federation.playedDay.map(Date.parse) ?? []);
  appsAt = $derived.by(() => {
    const counts = new Map<string, number>();
    for (const { sites } of this.appByKey.values())
      for (const site of sites) counts.set(site, (counts.get(site) ?? 0) + 1);
    return counts;
  });
  /** The number of plain Jobs that run at each site. */
  jobsAt = $derived.by(() => {
    const counts = new Map<string, number>();
    for (const { site, running } of this.summary?.jobs ?? [])
      if (site) counts.set(site, (counts.get(site) ?? 0) + running);
    return counts;
  });

  take(update: Update) {
    const {
      reset,
      now,
      sites,
      removedSites,
      applications,
      removedApplications,
      roundTrips,
      ...rest
    } = update;
    this.now = this.heardAt = Date.parse(now);
    this.problem = '';
    if (Object.keys(rest).length) this.summary = { ...this.summary, ...rest } as Summary;
    if (reset || roundTrips) this.roundTrips = { ...(!reset && this.roundTrips), ...roundTrips };
    if (reset || sites || removedSites) {
      const next = new Map(reset ? [] : this.siteByName);
      removedSites?.forEach((name) => next.delete(name));
      sites?.forEach((site) => next.set(site.name, site));
      this.siteByName = next;
    }
    if (reset || applications || removedApplications) {
      const next = new Map(reset ? [] : this.appByKey);
      removedApplications?.forEach((app) => next.delete(keyOf(app)));
      applications?.forEach((app) => next.set(keyOf(app), app));
      this.appByKey = next;
    }
  }
}

export const live = new Live();

/** Reads one connection until it ends. */
async function listen(lastId: string, stop: AbortSignal, take: (id: string, data: string) => void) {
  const silence = new AbortController();
  const watch = () => setTimeout(() => silence.abort(), SILENCE_MILLIS);
  let timer = watch();
  // A browser has six connections to a node. Tabs in the background give theirs back.
  document.addEventListener('visibilitychange', () => silence.abort(), { signal: silence.signal });
  try {
    const response = await send('/v1/dashboard/events', {
      headers: lastId ? { 'last-event-id': lastId } : {},
      signal: AbortSignal.any([stop, silence.signal]),
    });
    let rest = '';
    for await (const piece of pieces(response)) {
      clearTimeout(timer);
      timer = watch();
      const events = (rest + piece).split('\n\n');
      rest = events.pop()!;
      for (const event of events) {
        const [, id, data] = /^id: ?([^\n]*)\ndata: ?(.*)$/s.exec(event) ?? [];
        if (data) take(id, data);
      }
    }
  } finally {
    clearTimeout(timer);
    silence.abort();
  }
}

/** Follows the stream, and resumes it after every interruption, until `stop`. */
export async function follow(stop: AbortSignal) {
  let [lastId, received] = ['', 0];
  // The previous session may have been that of another user.
  [live.summary, live.problem] = [undefined, ''];
  while (!stop.aborted) {
    if (document.hidden) {
      await new Promise((resolve) => addEventListener('visibilitychange', resolve, { once: true }));
      continue;
    }
    const problem = await listen(lastId, stop, (id, data) => {
      live.take(JSON.parse(data));
      [lastId, received] = [id, Date.now()];
    }).then(() => 'The node has closed the connection.', messageOf);
    if (stop.aborted || document.hidden) continue;
    live.problem = problem;
    live.now = live.heardAt + Date.now() - received;
    await new Promise((resolve) => setTimeout(resolve, RETRY_MILLIS));
  }
}

export const ago = (time: string) => `${duration(live.now - Date.parse(time))} ago`;

/** A time in a chart. A played day has its own clock. */
export const chartTime = (time: number) =>
  live.playedDay.length ? playedTime(time, live.playedDay) : moment(time);

const covers = (names: string[] = [], name: string) => names.includes('*') || names.includes(name);
export const mayList = (namespace: string) => covers(live.user?.list, namespace);
export const mayEdit = (namespace: string) => covers(live.user?.edit, namespace);
export const mayOperate = (site: string) => covers(live.user?.sites, site);
