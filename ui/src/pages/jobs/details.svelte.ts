// The details of the Jobs that a list shows. In a long queue, each one takes the node some time, so
// they are asked for one after the other, and the list does not wait for them.
import { onMount } from 'svelte';
import { ask, messageOf } from '../../lib/api.svelte';
import { advances, jobsPath, lastsFor } from '../../lib/jobs';
import { live } from '../../lib/live.svelte';
import type { JobDetails, JobRow } from '../../lib/types';

const [IDLE_MILLIS, TIMEOUT_MILLIS] = [100, 30_000];

interface Answer {
  details?: JobDetails;
  error?: string;
  /** When it arrived, by the node's clock. */
  at: number;
  /** When to ask again. */
  due: number;
}

/** A reason is never shown beside another state than its own. */
const keyOf = (row: JobRow) => [row.name, row.createdAt, row.state, row.site].join(' ');

/** Keeps the details of these rows current, while the calling component exists. */
export function detailsOf(namespace: () => string, rows: () => JobRow[]) {
  let answers = $state.raw<Record<string, Answer | undefined>>({});
  const dueOf = (row: JobRow) => answers[keyOf(row)]?.due ?? 0;

  async function load(row: JobRow, stop: AbortSignal) {
    const start = Date.now();
    const signal = AbortSignal.any([stop, AbortSignal.timeout(TIMEOUT_MILLIS)]);
    const answer: Partial<Answer> = await ask<JobDetails>(jobsPath(namespace(), row.name), {
      signal,
    }).then(
      (details) => ({ details }),
      (failure) => ({ error: messageOf(failure) }),
    );
    if (stop.aborted) return;
    const advancing = rows().filter((other) => advances(other, answers[keyOf(other)]?.details));
    const alike = advances(row, answer.details) ? advancing : rows();
    const due = Date.now() + lastsFor(row, Date.now() - start, alike.length);
    const shown = rows().map((other) => [keyOf(other), answers[keyOf(other)]]);
    answers = { ...Object.fromEntries(shown), [keyOf(row)]: { ...answer, at: live.now, due } };
  }

  async function follow(stop: AbortSignal) {
    while (!stop.aborted) {
      const [next] = rows().toSorted((a, b) => dueOf(a) - dueOf(b));
      if (next && dueOf(next) <= Date.now() && !document.hidden) await load(next, stop);
      else await new Promise((resolve) => setTimeout(resolve, IDLE_MILLIS));
    }
  }

  onMount(() => {
    const stop = new AbortController();
    follow(stop.signal);
    return () => stop.abort();
  });
  return (row: JobRow) => answers[keyOf(row)];
}
