import assert from 'node:assert/strict';
import { test } from 'node:test';
import { calm, census, headed, isRefused } from '../src/lib/health.ts';

const app = (state, phase) => ({ health: { state, phase } });

test('all is well only while each application is healthy or moves', () => {
  assert.equal(calm([app('healthy'), app('progressing', 'Moving')]), 'All is well');
  assert.equal(calm([app('progressing', 'Pending')]), '1 application is not ready yet');
});

test('a long problem ends its headline at the colon', () => {
  assert.deepEqual(headed('it is short: and whole'), ['it is short: and whole', '']);
  assert.deepEqual(headed(`it fails: ${'x'.repeat(110)}`), ['it fails', 'x'.repeat(110)]);
});

test('the census counts what is missing', () => {
  const apps = [app('healthy'), app('unknown')];
  assert.equal(
    census(2, 3, apps),
    '2 of 3 sites are up, and 1 of 2 applications is healthy (1 unknown).',
  );
  assert.equal(census(1, 1, []), '1 site is up, and ready for applications.');
});

test('the copy of a refused application is not ready', () => {
  const copy = { role: 'active', state: 'Ready' };
  assert.equal(isRefused({ health: { phase: 'Refused' } }, copy), true);
  assert.equal(isRefused({ health: { phase: 'Refused' } }, { ...copy, role: 'outgoing' }), false);
  assert.equal(isRefused({ health: { phase: 'Running' } }, copy), false);
});
