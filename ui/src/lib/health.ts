// The headline and the counts of the overview. The node judges health.
import { count, number } from './format.ts';
import type { App } from './types';

/** The most characters of a headline. */
const HEADLINE_MAX = 110;

/** What to say while the node has no finding. */
export function calm(apps: App[]): string {
  const open = apps.filter(({ health }) => health.state !== 'healthy' && health.phase !== 'Moving');
  if (!open.length) return 'All is well';
  return `${count(open.length, 'application')} ${open.length === 1 ? 'is' : 'are'} not ready yet`;
}

/** A site reports its copy as ready without the objects that it refuses. */
export const isRefused = (app: App, copy: { role: string; state: string }) =>
  app.health.phase === 'Refused' && copy.role === 'active' && copy.state === 'Ready';

/** A problem as a headline, and the rest that does not fit there. */
export function headed(problem: string): [string, string] {
  const end = problem.length > HEADLINE_MAX ? problem.indexOf(': ') : -1;
  return end < 0 ? [problem, ''] : [problem.slice(0, end), problem.slice(end + 2)];
}

/** How many sites are up, and how many applications have each state. */
export function census(up: number, sites: number, apps: App[]): string {
  const some = (part: number, all: number, noun: string) =>
    (part === all ? '' : `${number(part)} of `) +
    `${count(all, noun)} ${part === 1 ? 'is' : 'are'}`;
  const having = (state: string) => apps.filter((app) => app.health.state === state).length;
  const others = ['down', 'unknown', 'degraded', 'progressing']
    .filter(having)
    .map((state) => `${number(having(state))} ${state}`);
  const ofApps = apps.length
    ? `${some(having('healthy'), apps.length, 'application')} healthy`
    : 'ready for applications';
  return `${some(up, sites, 'site')} up, and ${ofApps}${others.length ? ` (${others.join(', ')})` : ''}.`;
}
