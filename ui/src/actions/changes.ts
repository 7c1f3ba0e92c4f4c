// The difference between two revisions, field by field.

import type { Revision } from '../lib/types';

type Manifest = { kind?: string; metadata?: { name?: string } };

function flatten(value: unknown, path: string): [string, string][] {
  if (typeof value !== 'object' || value === null) return [[path, JSON.stringify(value)]];
  return Object.entries(value).flatMap(([key, inner]) => flatten(inner, `${path}.${key}`));
}

const fields = ({ manifests, overrides, expose }: Revision) =>
  new Map([
    ...(manifests as Manifest[]).flatMap((one) =>
      flatten(one, `${one.kind}/${one.metadata?.name} `),
    ),
    ...flatten({ overrides, expose }, 'spec'),
  ]);

export function changes(before: Revision, after: Revision) {
  const [from, to] = [fields(before), fields(after)];
  return [...new Set([...from.keys(), ...to.keys()])]
    .map((path) => ({ path, from: from.get(path), to: to.get(path) }))
    .filter((change) => change.from !== change.to);
}
