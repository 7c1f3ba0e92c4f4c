// Measures how long each click takes with 100 sites and 10,000 applications, and fails above 1 s.
import { once } from 'node:events';
import { chromium } from 'playwright-core';
import { server } from './server.js';

const [ROUNDS, LIMIT_MILLIS] = [5, 1000];

/** What is measured, the element that is used, what must appear, and the value for a field. */
const STEPS = [
  ['colour the map by price', 'select', '[aria-label^="Sites by price"]', 'price'],
  ['open the applications', 'nav a[href$=apps]', 'tbody tr'],
  ['next page', '.card button:last-of-type', 'tbody:not(:has([href$="/app-0"]))'],
  ['search', '[type=search]', 'a[href$="/app-9900"]', 'app-9900'],
  ['open an application', 'tbody a', '[role=slider] svg'],
  ['open a site', 'main .row a[href$="/sites/site-0"]', '[aria-label="carbon over time"] svg'],
  ['plan a drain', 'main .fields button:last-child', 'dialog li'],
  ['cancel', 'dialog .foot button', 'main:not(:has(dialog))'],
  ['open the sites', 'nav a[href$=sites]', 'tbody a[href*="/sites/"]'],
  ['open the savings', 'nav a[href$=savings]', '[role=slider] svg'],
  ['open what if', 'nav a[href$=what-if]', '.arc'],
  ['fail a site', '[type=checkbox]', '[data-site=site-0].down'],
  ['drag a metric', '[type=range]:enabled', '[aria-valuetext^="900"]', '900'],
  ['open the overview', 'nav a', '[aria-label=Saved] tbody'],
];

/** Runs in the page: the time from an input to the first frame with the complete result. */
async function measure([, target, result, value]) {
  const frame = () => new Promise((done) => requestAnimationFrame(() => setTimeout(done)));
  const [element, start] = [document.querySelector(target), performance.now()];
  if (value) {
    element.value = value;
    for (const type of ['input', 'change'])
      element.dispatchEvent(new Event(type, { bubbles: true }));
  } else element.click();
  do {
    await frame();
    if (performance.now() - start > 20_000) throw new Error(`${result} does not appear`);
  } while (!document.querySelector(result) || document.querySelector('[aria-busy=true]'));
  await frame();
  return performance.now() - start;
}

await once(server.listen(0, '127.0.0.1'), 'listening');
const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium',
});
const page = await browser.newPage({ viewport: { width: 1440, height: 900 } });
page.on('pageerror', (error) => console.error(error));
await page.addInitScript(() => localStorage.setItem('krake.session', 'benchmark'));
await page.goto(`http://127.0.0.1:${server.address().port}/ui/`);
await page.waitForSelector('.land[d]');
const millis = STEPS.map(() => []);
for (let round = 0; round < ROUNDS; round++) {
  for (const [index, step] of STEPS.entries()) {
    millis[index].push(Math.round(await page.evaluate(measure, step)));
  }
}
await browser.close();
server.close();

const rows = millis.map((times, index) => {
  times.sort((a, b) => a - b);
  return { click: STEPS[index][0], 'median ms': times[ROUNDS >> 1], 'slowest ms': times.at(-1) };
});
console.table(rows);
process.exitCode = Math.max(...millis.flat()) > LIMIT_MILLIS ? 1 : 0;
