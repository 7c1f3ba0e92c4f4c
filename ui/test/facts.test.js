import assert from 'node:assert/strict';
import { test } from 'node:test';
import { factsOfDrain, hasNewFacts } from '../src/actions/facts.ts';

const drain = (...lines) => factsOfDrain([{ heading: 'Applications move', lines }]);

test('new work and new losses are new facts', () => {
  assert.ok(hasNewFacts(drain('lab/job_a-1: it moves'), drain('lab/job_a-2: it moves')));
  assert.ok(hasNewFacts(drain('a/db: a standby has it'), drain('a/db: the only copy')));
  const stays = factsOfDrain([{ heading: 'Applications stay', lines: ['a/db: its volumes'] }]);
  assert.ok(hasNewFacts(drain('a/db: its volumes'), stays));
});

test('progress and ended work are no new facts', () => {
  const copy = (size, time) => `a/db: ${size} GiB, with the data of 2026-03-01T${time}Z`;
  const shown = drain(copy('1.5', '10:00:00'), 'lab/job_a: it moves');
  assert.ok(!hasNewFacts(shown, drain(copy('12', '10:05:00'))));
});
