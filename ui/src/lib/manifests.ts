// Manifests and pods as the pages show them.
import type { Pod } from './kubernetes';

export type Manifest = { kind?: string; metadata?: { name?: string } } & Record<string, unknown>;

export const titleOf = (manifest: Manifest) => `${manifest.kind}/${manifest.metadata?.name}`;

/** A Secret keeps its keys but not its values, because others may see the screen. */
export function masked(manifest: Manifest): Manifest {
  const hidden = ['data', 'stringData']
    .filter((field) => manifest.kind === 'Secret' && manifest[field])
    .map((field) => {
      const keys = Object.keys(manifest[field] as object);
      return [field, Object.fromEntries(keys.map((key) => [key, 'hidden']))];
    });
  return { ...manifest, ...Object.fromEntries(hidden) };
}

/** A text without quotes, if YAML reads it back as the same text. */
const scalar = (value: unknown) =>
  typeof value === 'string' &&
  /^[a-z/][\w./@-]*(:[\w./-]+)*$/i.test(value) &&
  !/^(y|n|yes|no|on|off|true|false|null)$/i.test(value)
    ? value
    : JSON.stringify(value);

const isNested = (value: unknown): value is object =>
  typeof value === 'object' && value !== null && Object.keys(value).length > 0;

/** A JSON value as the lines of YAML. */
export function yaml(value: unknown): string[] {
  if (!isNested(value)) return [scalar(value)];
  if (Array.isArray(value))
    return value.flatMap((item) => yaml(item).map((line, at) => (at ? '  ' : '- ') + line));
  return Object.entries(value).flatMap(([key, inner]) => {
    const under = (lines: string[]) => lines.map((line) => `  ${line}`);
    if (isNested(inner)) return [`${scalar(key)}:`, ...under(yaml(inner))];
    if (typeof inner === 'string' && /^\S[^\r]*[^\n\r]\n$/.test(inner))
      return [`${scalar(key)}: |`, ...under(inner.slice(0, -1).split('\n'))];
    return [`${scalar(key)}: ${scalar(inner)}`];
  });
}

/** The workload that a pod belongs to, such as `Deployment/web`. */
export function workloadOf({ metadata }: Pod): string {
  const [owner] = metadata.ownerReferences ?? [];
  if (owner?.kind === 'ReplicaSet') return `Deployment/${owner.name.replace(/-[^-]+$/, '')}`;
  if (owner) return `${owner.kind}/${owner.name}`;
  const machine = metadata.labels?.['krake.dev/machine'];
  return machine ? `VirtualMachine/${machine}` : 'Pods';
}

/** The word that kubectl has in the column STATUS. */
export const statusOf = ({ status }: Pod) =>
  status.containerStatuses?.find((one) => one.state?.waiting?.reason)?.state?.waiting?.reason ??
  status.phase;

export const isWell = ({ status }: Pod) =>
  status.phase === 'Succeeded' ||
  (status.phase === 'Running' && !!status.containerStatuses?.every((one) => one.ready));
