// The difference between two versions of an application, field by field.
import { titleOf, type Manifest } from '../lib/manifests.ts';
import type { AppObject } from '../lib/kubernetes';

export interface Version {
  manifests: unknown[];
  /** The other fields of the spec that are compared. */
  rest: object;
}

/** A field without a value on one side is not set there. */
export interface Change {
  path: string;
  from?: string;
  to?: string;
}

export function ofObject(app?: AppObject): Version {
  const { source, ...rest } = app?.spec ?? {};
  return { manifests: source?.manifests ?? [], rest };
}

function flatten(value: unknown, path: string): [string, string][] {
  if (typeof value !== 'object' || value === null) return [[path, JSON.stringify(value)]];
  return Object.entries(value).flatMap(([key, inner]) => flatten(inner, `${path}.${key}`));
}

/** The fields that differ. An object that only one side has is a single change. */
export function changes(before: Version, after: Version): Change[] {
  const titles = ({ manifests }: Version) => new Set((manifests as Manifest[]).map(titleOf));
  const fields = (own: Version, other: Set<string>) =>
    new Map([
      ...(own.manifests as Manifest[]).flatMap((one): [string, string][] =>
        other.has(titleOf(one)) ? flatten(one, `${titleOf(one)} `) : [[titleOf(one), 'the object']],
      ),
      ...flatten(own.rest, 'spec'),
    ]);
  const [from, to] = [fields(before, titles(after)), fields(after, titles(before))];
  const shown = (path: string, value?: string) =>
    value && /^Secret\/\S+ \.(data|stringData)\./.test(path) ? 'a hidden value' : value;
  return [...new Set([...from.keys(), ...to.keys()])]
    .filter((path) => from.get(path) !== to.get(path))
    .map((path) => ({ path, from: shown(path, from.get(path)), to: shown(path, to.get(path)) }));
}
