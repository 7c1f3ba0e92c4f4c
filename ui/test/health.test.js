import assert from 'node:assert/strict';
import { test } from 'node:test';
import { census, headed, troubles } from '../src/lib/health.ts';

const app = (name, phase, site = 'oslo') => ({ namespace: 'shop', name, phase, sites: [site] });
const finding = (problem, severity, more) => ({
  problem,
  severity,
  sites: [],
  applications: [],
  ...more,
});
const problems = (...inputs) => troubles(...inputs).map((one) => one.problem);

test('the worst comes first, also if only an application shows it', () => {
  const apps = [
    app('web', 'Running'),
    app('db', 'Failed'),
    app('a', 'Degraded'),
    app('b', 'Degraded'),
  ];
  assert.deepEqual(problems([finding('a clock', 'minor')], apps), [
    'shop/db has failed',
    '2 applications have become unhealthy',
    'a clock',
  ]);
  assert.match(troubles([], apps)[0].help, /describe app db -n shop/);
});

test('the applications of a lost site are no second finding', () => {
  const lost = finding('paris is lost', 'critical', {
    sites: ['paris'],
    applications: ['shop/web'],
  });
  const apps = [app('web', 'Degraded'), app('db', 'Lost', 'paris')];
  assert.deepEqual(problems([lost], apps), ['paris is lost']);
});

test('a long problem ends its headline at the colon', () => {
  assert.deepEqual(headed('it is short: and whole'), ['it is short: and whole', '']);
  assert.deepEqual(headed(`it fails: ${'x'.repeat(110)}`), ['it fails', 'x'.repeat(110)]);
});

test('the census counts what is missing', () => {
  const apps = [app('web', 'Moving'), app('db', 'Lost')];
  assert.equal(census(2, 3, apps), '2 of 3 sites are up, and 1 of 2 applications is running.');
  assert.equal(census(1, 1, []), '1 site is up, and ready for applications.');
});
