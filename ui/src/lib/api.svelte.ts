// Requests to the node. Each carries the secret of the session, and no cookie.
import type { AppKey } from './types';

const KEY = 'krake.session';
let secret = $state(localStorage.getItem(KEY));
/** Why the node has ended the last session. */
let ending = $state('');

export const session = {
  get ending() {
    return ending;
  },
  get secret() {
    return secret;
  },
  set secret(value) {
    if (value) localStorage.setItem(KEY, value);
    else localStorage.removeItem(KEY);
    [secret, ending] = [value, ''];
  },
};

// All tabs share one session.
addEventListener('storage', () => (secret = localStorage.getItem(KEY)));

export interface Options {
  method?: string;
  body?: unknown;
  headers?: Record<string, string>;
  signal?: AbortSignal;
}

/** An answer of the node other than success. */
export class Refusal extends Error {
  status: number;
  /** The reasons of the causes in a Kubernetes `Status`. */
  reasons: string[];

  constructor(text: string, status: number, causes: { reason: string }[] = []) {
    super(text);
    [this.status, this.reasons] = [status, causes.map(({ reason }) => reason)];
  }
}

export async function send(path: string, options: Options = {}): Promise<Response> {
  const used = secret;
  const response = await fetch(path, {
    ...options,
    method: options.method ?? (options.body ? 'POST' : 'GET'),
    body: options.body ? JSON.stringify(options.body) : undefined,
    headers: {
      'content-type': 'application/json',
      ...(used && { authorization: `Bearer ${used}` }),
      ...options.headers,
    },
  }).catch(() => Promise.reject(new Error('The node does not answer.')));
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({}));
  const text = problem.detail ?? problem.message ?? `The node answered ${response.status}.`;
  // A refused login says nothing about the session that exists.
  if (response.status === 401 && used && used === secret && path !== '/v1/session') {
    session.secret = null;
    ending = `You were logged out: ${text}`;
  }
  throw new Refusal(text, response.status, problem.details?.causes);
}

export const ask = async <T>(path: string, options?: Options): Promise<T> =>
  (await send(path, options)).json();

/** The dashboard writes as krakectl does, so that neither takes fields from the other. */
export const writeQuery = (isDryRun: boolean) =>
  `?fieldManager=krakectl${isDryRun ? '&dryRun=All' : ''}`;

export const merge = (path: string, body: unknown, isDryRun = false) =>
  send(path + writeQuery(isDryRun), {
    method: 'PATCH',
    body,
    headers: { 'content-type': 'application/merge-patch+json' },
  });

/** The text of a response, piece by piece as it arrives. */
export async function* pieces(response: Response) {
  const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
  for (let next = await reader.read(); !next.done; next = await reader.read()) yield next.value;
}

export const messageOf = (error: unknown) => (error instanceof Error ? error.message : `${error}`);

export const keyOf = (app: AppKey) => `${app.namespace}/${app.name}`;

/** Whether an application runs the Helm releases and other plain objects of its namespace. */
export const isNamespace = (app: AppKey) => app.name === 'objects';

/** The name of an application for people. */
export const nameOf = (app: AppKey) => (isNamespace(app) ? app.namespace : keyOf(app));

/** An application in a command. Before a slash, krakectl reads a word such as `apps` as the kind. */
export const argument = (app: AppKey) =>
  /^app(lication)?s?$/.test(app.namespace) ? `${app.name} -n ${app.namespace}` : keyOf(app);

export const appPath = ({ namespace, name }: AppKey) =>
  `/apis/krake.dev/v1/namespaces/${encodeURIComponent(namespace)}` +
  `/applications/${encodeURIComponent(name)}`;
