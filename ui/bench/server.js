// A stand-in for a node: it serves the built pages and the made-up federation.
import { readFileSync, readdirSync } from 'node:fs';
import { createServer } from 'node:http';
import { answers, applications, sites, snapshot } from './federation.js';

const DIST = new URL('../dist/', import.meta.url);
const TYPES = { html: 'text/html', js: 'text/javascript', css: 'text/css', svg: 'image/svg+xml' };
const texts = answers.map(([pattern, answer]) => [pattern, JSON.stringify(answer)]);

/** Sends everything, and then each second all sites and 50 applications. */
function stream(response) {
  let id = 0;
  const send = (update) =>
    response.write(`id: ${id++}\ndata: ${JSON.stringify({ now: new Date(), ...update })}\n\n`);
  send(snapshot);
  const timer = setInterval(
    () => send({ sites, applications: applications.slice(id, id + 50) }),
    1000,
  );
  response.on('close', () => clearInterval(timer));
}

export const server = createServer(({ url }, response) => {
  if (url === '/v1/dashboard/events') return stream(response);
  if (!url.startsWith('/ui/')) return response.end(texts.find(([path]) => path.test(url))?.[1]);
  const file = readdirSync(DIST).find((name) => url === `/ui/${name}`) ?? 'index.html';
  response.setHeader('content-type', TYPES[file.split('.')[1]] ?? 'text/plain');
  response.end(readFileSync(new URL(file, DIST)));
});
