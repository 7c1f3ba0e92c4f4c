// What is wrong with the federation, the worst first, and the headline that says it.
import { count, number } from './format.ts';
import type { App, Finding, Severity } from './types';

const ORDER: Severity[] = ['critical', 'major', 'minor'];
/** The most characters of a headline. */
const HEADLINE_MAX = 110;
/** The most applications that a finding names, as at the node. */
const NAMED_MAX = 20;

/** The phases that need a person: how urgent, what to say, and the command that helps. */
const TROUBLE: Record<string, [Severity, string, string]> = {
  Failed: ['critical', 'failed', '`krakectl describe app NAME -n NS` says why'],
  Lost: ['critical', 'lost contact with the site', '`krakectl why NS/NAME` shows the ways on'],
  StartedWithoutData: ['critical', 'started without data', 'see `krakectl get volumes -A`'],
  Unplaceable: ['major', 'found no site', '`krakectl why NS/NAME` says what the sites lack'],
  Degraded: ['major', 'become unhealthy', 'look at its pods, events and logs'],
  RolledBack: [
    'major',
    'been rolled back',
    'the earlier version runs; apply a corrected one, or keep it with `krakectl rollout undo NS/NAME`',
  ],
};

export const isTroubled = (app: App) => Object.hasOwn(TROUBLE, app.phase);

function ofPhase(phase: string, apps: App[]): Finding {
  const [severity, what, help] = TROUBLE[phase];
  const [{ namespace, name, message }] = apps;
  const times = apps.flatMap((app) => app.unreadySince ?? []);
  const isOne = apps.length === 1;
  return {
    problem: `${isOne ? `${namespace}/${name} has` : `${count(apps.length, 'application')} have`} ${what}`,
    help: help.replace('NAME', name).replace('NS', namespace),
    severity,
    since: times.sort()[0] ?? null,
    // Further sentences of the message are advice, which `help` has.
    impact: isOne && message ? [message.split('. ')[0]] : [],
    sites: [],
    applications: apps.slice(0, NAMED_MAX).map((app) => `${app.namespace}/${app.name}`),
  };
}

/** The node's findings, and one for each phase of the troubled applications that these leave out. */
export function troubles(findings: Finding[], apps: App[]): Finding[] {
  const named = new Set(findings.flatMap((finding) => finding.applications));
  const sites = new Set(findings.flatMap((finding) => finding.sites));
  const isExplained = (app: App) =>
    named.has(`${app.namespace}/${app.name}`) ||
    (app.phase === 'Lost' && app.sites.some((site) => sites.has(site)));
  const others = apps.filter((app) => isTroubled(app) && !isExplained(app));
  const own = [...new Set(others.map((app) => app.phase))].map((phase) =>
    ofPhase(
      phase,
      others.filter((app) => app.phase === phase),
    ),
  );
  const rank = (finding: Finding) => ORDER.indexOf(finding.severity);
  return [...findings, ...own].sort((a, b) => rank(a) - rank(b));
}

/** A problem as a headline, and the rest that does not fit there. */
export function headed(problem: string): [string, string] {
  const end = problem.length > HEADLINE_MAX ? problem.indexOf(': ') : -1;
  return end < 0 ? [problem, ''] : [problem.slice(0, end), problem.slice(end + 2)];
}

/** How many sites are up, and how many applications run. */
export function census(up: number, sites: number, apps: App[]): string {
  const running = apps.filter((app) => ['Running', 'Moving', 'RolledBack'].includes(app.phase));
  const some = (part: number, all: number, noun: string) =>
    (part === all ? '' : `${number(part)} of `) +
    `${count(all, noun)} ${part === 1 ? 'is' : 'are'}`;
  const ofApps = apps.length
    ? `${some(running.length, apps.length, 'application')} running`
    : 'ready for applications';
  return `${some(up, sites, 'site')} up, and ${ofApps}.`;
}
