// The plan for a change of applications, and writes that replace only what that plan has shown.
import { Refusal, appPath, ask, keyOf } from '../lib/api.svelte';
import type { AppObject } from '../lib/kubernetes';
import type { AppKey, Plan } from '../lib/types';
import { changes, ofObject, type Change } from './changes';
import { factsOfPlan } from './facts';

/** How often a write is tried. Each new status of the application makes one attempt fail. */
const ATTEMPTS = 5;
/** An apply with a version that no object has can create an object, but not replace one. */
const NO_VERSION = '1';

/** The dry run of a write. */
export interface Rehearsed {
  app: AppKey;
  /** The identity and the generation of the stored application. Absent for a new one. */
  stored?: string;
  changes: Change[];
}

export interface AppPlan extends Plan {
  writes: Rehearsed[];
}

const identityOf = ({ metadata }: AppObject) => `${metadata.uid} ${metadata.generation}`;

function warningsOf(answer: Response): string[] {
  const all = (answer.headers.get('warning') ?? '').matchAll(/299 - "((?:[^"\\]|\\.)*)"/g);
  return [...all].map(([, text]) => text.replace(/\\(.)/g, '$1'));
}

/** Asks for the plan of the applications that these dry runs would store. */
export async function planOf(dryRuns: Response[]): Promise<AppPlan> {
  const [applications, writes, warnings] = [[] as AppObject[], [] as Rehearsed[], [] as string[]];
  for (const answer of dryRuns) {
    const after: AppObject = await answer.json();
    const app = after.metadata;
    const before = answer.status === 201 ? undefined : await ask<AppObject>(appPath(app));
    const stored = before && identityOf(before);
    applications.push(after);
    writes.push({ app, stored, changes: changes(ofObject(before), ofObject(after)) });
    warnings.push(...warningsOf(answer).map((text) => `${app.name}: ${text}`));
  }
  const plan = await ask<Plan>('/v1/plan', { body: { applications } });
  return { ...plan, writes, warnings: [...new Set([...plan.warnings, ...warnings])] };
}

export const factsOf = (plan: AppPlan) => [
  ...plan.writes.map(({ app, stored }) => `${keyOf(app)} ${stored}`),
  ...factsOfPlan(plan),
];

/** Makes a rehearsed write. `write` must send the version that it gets as a precondition. */
export async function commit(
  { app, stored }: Rehearsed,
  write: (resourceVersion: string) => Promise<unknown>,
) {
  for (let attempt = 1; attempt <= (stored ? ATTEMPTS : 1); attempt++) {
    const now = stored ? await ask<AppObject>(appPath(app)) : undefined;
    if (now && identityOf(now) !== stored) break;
    try {
      return await write(now?.metadata.resourceVersion ?? NO_VERSION);
    } catch (failure) {
      const isRace = failure instanceof Refusal && failure.status === 409;
      if (!isRace || attempt === ATTEMPTS) throw failure;
    }
  }
  throw new Error(`Another client has just written ${keyOf(app)}. Try again to see the new plan.`);
}
