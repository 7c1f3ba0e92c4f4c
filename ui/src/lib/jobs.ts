// Plain Jobs in the words and the order of the pages.
import { count, number, sentence } from './format.ts';
import type { ArrayProgress, JobDetails, JobRow } from './types';

/** The states of a Job, in the order of a list. */
export const STATES = ['Unknown', 'Running', 'Waiting', 'Failed', 'Suspended', 'Succeeded'];

const names = new Intl.Collator('en', { numeric: true });

/** By state, and then the oldest first. */
export const inOrder = (rows: JobRow[]) =>
  rows.toSorted(
    (a, b) =>
      STATES.indexOf(a.state) - STATES.indexOf(b.state) ||
      +(a.createdAt > b.createdAt) - +(a.createdAt < b.createdAt) ||
      names.compare(a.name, b.name),
  );

export const hasEnded = ({ state }: JobRow) => state === 'Succeeded' || state === 'Failed';

export function jobsPath(namespace: string, name?: string): string {
  const list = `/v1/jobs/${encodeURIComponent(namespace)}`;
  return name ? `${list}/${encodeURIComponent(name)}` : list;
}

/** The command that explains a Job. Work of another kind has a name such as `Pod/train`. */
export function whyCommand(namespace: string, label: string): string {
  const [name, kind = 'job'] = label.split('/').reverse();
  return `krakectl why ${kind.toLowerCase()} ${name} -n ${namespace}`;
}

/** The numbers of an array in one line. */
export function progressOf({ total, done, running, failed, sites }: ArrayProgress): string {
  const busy = sites.filter((site) => site.running);
  const where = busy.length === 1 ? busy[0].site : count(busy.length, 'site');
  return [
    `${number(done)} of ${number(total)} done`,
    running && `${number(running)} running${busy.length ? ` at ${where}` : ''}`,
    failed && `${number(failed)} failed`,
  ]
    .filter(Boolean)
    .join(', ');
}

/** The one line that says most about a Job's state. It is empty if the state says all. */
export function reasonOf({ row, why, trouble, choice }: JobDetails): string {
  if (hasEnded(row)) return sentence(why.cause ?? '');
  const waits = why.waits && `Waits ${why.waits}`;
  if (waits || trouble) return [waits, trouble].filter(Boolean).join('. ');
  if (row.state === 'Suspended') return 'Waits until a user resumes it';
  return why.array ? '' : (choice ?? `Placed ${why.placed}`);
}

/** The state of a Job. That of an open one is unknown while its site does not answer. */
export const stateOf = ({ state, site }: JobRow, isSilent: (site: string) => boolean) =>
  (state === 'Running' || state === 'Waiting') && site && isSilent(site) ? 'Unknown' : state;

/** Whether the numbers of a Job advance while its row stays the same. */
export const advances = (row: JobRow, details?: JobDetails) =>
  row.state === 'Running' && !!details?.why.array;

/**
 * For how many milliseconds the details of a row are kept, if the node took `took` for them. The
 * rows that advance and the others each keep the node busy for a tenth of the time at most.
 */
export function lastsFor(row: JobRow, took: number, rowsLikeIt: number): number {
  return Math.max(hasEnded(row) ? 60_000 : 5000, took * 10 * rowsLikeIt);
}
