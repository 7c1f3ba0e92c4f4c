import assert from 'node:assert/strict';
import { test } from 'node:test';
import { curveOf } from '../src/lib/curve.ts';
import { fullness } from '../src/lib/fullness.ts';
import { advances, inOrder, lastsFor, reasonOf, stateOf } from '../src/lib/jobs.ts';

test('a site is as full as its scarcest resource', () => {
  const total = { cpuMillis: 4000, memoryBytes: 100, pods: 0 };
  const backend = (cpuMillis, memoryBytes) => ({
    total,
    free: { cpuMillis, memoryBytes, pods: 0 },
  });
  assert.equal(fullness({ backends: [backend(0, 100), backend(2000, 50)] }), 0.75);
  assert.equal(fullness({ backends: [] }), undefined);
});

test('Jobs that run come first, and then the oldest', () => {
  const rows = [
    ['done', 'Succeeded', '1'],
    ['a-10', 'Waiting', '2'],
    ['a-9', 'Waiting', '2'],
    ['old', 'Waiting', '1'],
    ['busy', 'Running', '3'],
  ].map(([name, state, createdAt]) => ({ name, state, createdAt }));
  assert.equal(`${inOrder(rows).map((row) => row.name)}`, 'busy,old,a-9,a-10,done');
});

test('trouble is the reason of a Job until it has ended', () => {
  const job = { why: { cause: 'too many retries' }, trouble: 'it crashes', choice: 'oslo is best' };
  assert.equal(reasonOf({ ...job, row: { state: 'Running' } }), 'it crashes');
  assert.equal(reasonOf({ ...job, row: { state: 'Failed' } }), 'Too many retries');
});

test('a curve joins the recorded hours of a window with the forecast', () => {
  const at = (time) => new Date(time).toISOString();
  const forecast = { start: at(30), hourMillis: 10, values: [4, 5, 6], published: 1 };
  const history = { times: [0, 10, 20, 30].map(at), metrics: { price: [0, 1, null, 9] } };
  assert.deepEqual(curveOf('price', { value: 3, forecast }, history, [15, 55]), {
    times: [10, 20, 30, 40, 50, 60],
    values: [1, null, 3, 4, 5],
    known: 4,
  });
  assert.equal(curveOf('price', { value: 3 }, history, [15, 55]), undefined);
});

test('only an open Job is unknown while its site is silent', () => {
  const states = ['Running', 'Failed'].map((state) => stateOf({ state, site: 'oslo' }, () => true));
  assert.deepEqual(states, ['Unknown', 'Failed']);
});

test('a running array is asked for again sooner than a page of other Jobs', () => {
  const row = { state: 'Running' };
  assert.deepEqual(
    [advances(row, { why: { array: {} } }), advances(row, { why: {} })],
    [true, false],
  );
  assert.deepEqual([lastsFor(row, 300, 1), lastsFor(row, 300, 20)], [5000, 60_000]);
});
