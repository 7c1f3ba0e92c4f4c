// What a change of applications would do. Nothing here changes anything.
import { appPath, ask, merge } from '../lib/api.svelte';
import type { AppKey, AppObject, Decision } from '../lib/types';

export interface Plan {
  decisions: Decision[];
  /** For each decision, those of all slots of an application at several sites. */
  slots?: Decision[][];
  warnings?: string[];
}

export const planFor = (applications: AppObject[]) =>
  ask<Plan>('/v1/plan', { body: { applications } });

/** Lets the node check a patch, and asks where the patched application would run. */
export const planPatch = async (app: AppKey, patch: unknown) =>
  planFor([await merge<AppObject>(appPath(app), patch, true)]);
