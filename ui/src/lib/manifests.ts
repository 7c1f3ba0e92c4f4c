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

/** The container that has failed or cannot start. Sidecars end after it, so they come last. */
export function troubleOf({ status }: Pod) {
  const { containerStatuses = [], initContainerStatuses = [] } = status;
  if (status.phase === 'Succeeded') return undefined;
  const troubles = [...containerStatuses, ...initContainerStatuses.toReversed()].flatMap(
    (container) => {
      const { waiting, terminated } = container.state ?? {};
      const reason = terminated?.exitCode ? (terminated.reason ?? 'Error') : waiting?.reason;
      if (!reason || reason === 'PodInitializing') return [];
      const word = initContainerStatuses.includes(container) ? `Init:${reason}` : reason;
      return [{ container: container.name, word, exitCode: terminated?.exitCode }];
    },
  );
  return troubles.at(0);
}

/** The word that kubectl has in the column STATUS. */
export const statusOf = (pod: Pod) => pod.status.reason ?? troubleOf(pod)?.word ?? pod.status.phase;

/** Whether a container of the pod has started, so that there is a log. */
export const hasLog = ({ status }: Pod) =>
  status.phase !== 'Pending' ||
  !!status.initContainerStatuses?.some(
    ({ state, restartCount }) => restartCount || !state?.waiting,
  );

/** The containers of a pod, and the one whose log says most. */
export function containersOf(pod: Pod) {
  const { containers, initContainers = [] } = pod.spec;
  const initializing = pod.status.initContainerStatuses?.findLast(
    ({ state }) => pod.status.phase === 'Pending' && !state?.waiting,
  );
  return {
    all: [...initContainers, ...containers].map(({ name }) => name),
    usual: troubleOf(pod)?.container ?? initializing?.name ?? containers[0].name,
  };
}

export const isWell = ({ status }: Pod) =>
  status.phase === 'Succeeded' ||
  (status.phase === 'Running' && !!status.containerStatuses?.every((one) => one.ready));

/** By workload. A Job's last attempt comes first, and otherwise a pod that needs attention. */
export function podsInOrder(pods: Pod[]): Pod[] {
  const rank = (pod: Pod) => +(isWell(pod) && !workloadOf(pod).startsWith('Job/'));
  const created = (pod: Pod) => Date.parse(pod.metadata.creationTimestamp);
  return pods.toSorted(
    (a, b) =>
      workloadOf(a).localeCompare(workloadOf(b)) || rank(a) - rank(b) || created(b) - created(a),
  );
}
