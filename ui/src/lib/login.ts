// The three ways to a session: a token, the ticket in a link, and an OpenID provider.
import { ask, send, session } from './api.svelte';
import { go, links } from './route.svelte';

const PENDING = 'krake.openid';

export async function logIn(body: object) {
  session.secret = (await ask<{ session: string }>('/v1/session', { body })).session;
}

export async function logOut() {
  // A session that the node could not end is forgotten here, and expires there.
  await send('/v1/session', { method: 'DELETE' }).catch(() => {});
  session.secret = null;
}

/** Sends the browser to an OpenID provider. */
export async function visitIssuer(issuer: string) {
  const body = { issuer, redirectUri: `${location.origin}/ui/login` };
  const { url, ...secrets } = await ask<{ url: string }>('/v1/session/openid', { body });
  if (!/^https?:/.test(url)) throw new Error('The provider has no web address.');
  const back = location.pathname + location.search;
  sessionStorage.setItem(PENDING, JSON.stringify({ ...body, ...secrets, back }));
  location.assign(url);
}

/** Completes a login that the address carries, and takes its secrets out of the address. */
export async function logInFromAddress() {
  const ticket = new URLSearchParams(location.hash.slice(1)).get('ticket');
  const query = new URLSearchParams(location.search);
  if (ticket) {
    go(location.pathname + location.search, 'replace');
    await logIn({ ticket });
  } else if (location.pathname === '/ui/login' && (query.has('code') || query.has('error'))) {
    const { state, back, ...pending } = JSON.parse(sessionStorage.getItem(PENDING) ?? '{}');
    sessionStorage.removeItem(PENDING);
    go(back ?? links.overview, 'replace');
    if (!state || state !== query.get('state')) {
      throw new Error('This login was not started in this tab. Log in again.');
    }
    if (query.has('error')) throw new Error(query.get('error_description') ?? query.get('error')!);
    await logIn({ openid: { ...pending, code: query.get('code') } });
  }
}
