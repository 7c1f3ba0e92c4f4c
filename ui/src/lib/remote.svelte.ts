// Data that a page asks for by itself, because the event stream does not carry it.
import { untrack } from 'svelte';
import { Refusal, ask, messageOf } from './api.svelte';

const TIMEOUT_MILLIS = 30_000;
const RETRY_MILLIS = 5000;
/** Each request without permission leaves an audit record. */
const FORBIDDEN_RETRY_MILLIS = 300_000;

export interface Remote<T> {
  /** The last answer. It stays while a newer one loads or has failed, unless its object is gone. */
  value?: T;
  error: string;
  /** Whether `value` answers an earlier request. */
  isOutdated: boolean;
}

interface Request {
  path: string;
  body?: unknown;
  /** The request is sent again when this changes. */
  version?: string;
}

/** Keeps the answer to a request current, while the calling component exists. */
export function remote<T>(request: () => Request, everySeconds = 10, delayMillis = 0): Remote<T> {
  let value = $state.raw<T>();
  let error = $state('');
  let answered = $state('');
  const wanted = $derived(JSON.stringify(request()));

  $effect(() => {
    const text = wanted;
    const { path, body }: Request = JSON.parse(text);
    const stop = new AbortController();
    const load = async () => {
      const start = Date.now();
      let retry = RETRY_MILLIS;
      try {
        const signal = AbortSignal.any([stop.signal, AbortSignal.timeout(TIMEOUT_MILLIS)]);
        const answer = await ask<T>(path, { body, signal });
        if (!stop.signal.aborted) [value, error, answered] = [answer, '', text];
      } catch (failure) {
        if (stop.signal.aborted) return;
        error = messageOf(failure);
        if (failure instanceof Refusal && failure.status === 404) value = undefined;
        if (failure instanceof Refusal && failure.status === 403) retry = FORBIDDEN_RETRY_MILLIS;
      }
      // An open page keeps a node busy for a tenth of the time at most.
      const pause = error ? retry : Math.max(everySeconds * 1000, (Date.now() - start) * 10);
      if (!stop.signal.aborted) timer = setTimeout(refresh, pause);
    };
    const refresh = () => (document.hidden ? (timer = setTimeout(refresh, 1000)) : load());
    let timer = setTimeout(load, untrack(() => value) ? delayMillis : 0);
    return () => {
      stop.abort();
      clearTimeout(timer);
    };
  });

  return {
    get value() {
      return value;
    },
    get error() {
      return error;
    },
    get isOutdated() {
      return answered !== wanted;
    },
  };
}
