// The URL is the state of a view: its path names the page, and its query has the choices.

const BASE = '/ui/';
let url = $state.raw(new URL(location.href));
const path = $derived(url.pathname.slice(BASE.length).replace(/\/$/, ''));

export const route = {
  get path() {
    return path;
  },
  get: (name: string) => url.searchParams.get(name) ?? '',
  all: (name: string) => url.searchParams.getAll(name),
  /** Changes choices of this view. Empty values are left out of the URL. */
  set(choices: Record<string, string | string[]>) {
    const next = new URL(url);
    for (const [name, values] of Object.entries(choices)) {
      next.searchParams.delete(name);
      for (const value of [values].flat()) if (value) next.searchParams.append(name, value);
    }
    url = next;
    // Browsers limit how often the address may change, and a slider changes it at every step.
    clearTimeout(writing);
    writing = setTimeout(write, 100);
  },
};

let writing: ReturnType<typeof setTimeout> | undefined;
const write = () => history.replaceState(null, '', url);

export const links = {
  overview: BASE,
  apps: `${BASE}apps`,
  jobs: `${BASE}jobs`,
  sites: `${BASE}sites`,
  savings: `${BASE}savings`,
  whatIf: `${BASE}what-if`,
  app: (app: { namespace: string; name: string }) =>
    `${BASE}apps/${encodeURIComponent(app.namespace)}/${encodeURIComponent(app.name)}`,
  jobsOf: (namespace: string) => `${BASE}jobs/${encodeURIComponent(namespace)}`,
  /** The name of a Pod or of an operator's Job has its kind before it, as in `Pod/train`. */
  job: (namespace: string, name: string) =>
    `${BASE}jobs/${[namespace, ...name.split('/')].map(encodeURIComponent).join('/')}`,
  site: (name: string) => `${BASE}sites/${encodeURIComponent(name)}`,
};

export function go(href: string, how: 'push' | 'replace' = 'push') {
  if (how === 'push') write();
  history[`${how}State`](null, '', href);
  url = new URL(location.href);
  scrollTo(0, 0);
  document.querySelector('main')?.focus({ preventScroll: true });
}

addEventListener('popstate', () => (url = new URL(location.href)));
addEventListener('click', (event) => {
  const href = (event.target as Element).closest('a')?.getAttribute('href');
  const isPlain = !(event.ctrlKey || event.metaKey || event.shiftKey || event.altKey);
  if (isPlain && href?.startsWith(BASE) && !href.endsWith('.txt')) {
    event.preventDefault();
    go(href);
  }
});
