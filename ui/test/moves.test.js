import assert from 'node:assert/strict';
import { test } from 'node:test';
import { movesOf } from '../src/lib/moves.ts';

const copy = (site, role) => ({ site, role, slot: 0 });
const move = { from: 'oslo', to: 'rome' };
const both = [copy('oslo', 'outgoing'), copy('rome', 'active')];

test('a move with data is one move in each of its stages', () => {
  for (const copies of [[copy('oslo', 'active')], [copy('oslo', 'outgoing')], [], both]) {
    assert.deepEqual(movesOf({ copies, transfer: { ...move, percent: 5 } }), [move]);
  }
});

test('a move without data needs a successor', () => {
  assert.deepEqual(movesOf({ copies: both, transfer: null }), [move]);
  assert.deepEqual(movesOf({ copies: both.slice(0, 1), transfer: null }), []);
});
