// What a change of applications would do. Nothing here changes anything.
import { appPath, ask, merge } from '../lib/api.svelte';
import type { AppObject } from '../lib/kubernetes';
import type { AppKey, Plan } from '../lib/types';

export const planFor = (applications: AppObject[]) =>
  ask<Plan>('/v1/plan', { body: { applications } });

/** Lets the node check a patch, and asks where the patched application would run. */
export const planPatch = async (app: AppKey, patch: unknown) =>
  planFor([await merge<AppObject>(appPath(app), patch, true)]);
