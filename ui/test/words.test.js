import assert from 'node:assert/strict';
import { test } from 'node:test';
import { playedTicks, valueTicks } from '../src/charts/scale.ts';
import { badnessOf } from '../src/lib/colors.ts';
import {
  duration,
  euros,
  grams,
  moment,
  playedTime,
  withLocalPort,
  word,
} from '../src/lib/format.ts';
import { gist, measure, plain } from '../src/lib/words.ts';

test('values have the units of people, and a small one is not zero', () => {
  const share = { unit: 'ratio', max: 1 };
  assert.equal(measure(0.00098, share), '< 0.1 %');
  assert.equal(measure(0, share), '0 %');
  assert.equal(measure(1.3, { unit: 'ratio', max: 2.5 }), '1.3×');
  assert.equal(measure(-0.118, { unit: 'EUR/kWh' }), '−11.8 ct/kWh');
  assert.equal(measure(null, share), 'no data');
  assert.deepEqual([0.00491, 0.253, 12].map(euros), ['0.49 ct', '25.3 ct', '12 €']);
  assert.deepEqual([0, 0.002, 1500, null].map(grams), ['0 g', '2 mg', '1.5 kg', 'no data']);
});

test('messages name metrics in words, and leave other names alone', () => {
  assert.equal(plain('energy_cost 0.0096 EUR/kWh, erf'), 'energy cost 0.96 ct/kWh, heat reuse');
  assert.equal(plain('shop/erf and perf-1'), 'shop/erf and perf-1');
  assert.equal(word("it's"), `'it'\\''s'`);
});

test('the gist of a move is its gain, or its cause', () => {
  const gain = 'carbon 42 g/kWh against 900 g/kWh at oslo';
  assert.equal(gist(`lund is better than oslo by more; lund scores best (0.9): ${gain}`), gain);
  assert.equal(gist(`oslo is lost; lund scores best (0.9): ${gain}`), 'oslo is lost');
});

test('a colour depends on the range of the metric, not on other sites', () => {
  const carbon = { min: 0, max: 1000, lowerIsBetter: true };
  assert.deepEqual(
    [344, 2000].map((value) => badnessOf(value, carbon)),
    [0.344, 1],
  );
  assert.equal(badnessOf(1, { min: 0, max: 1, lowerIsBetter: false }), 0);
});

test('a played day has its own hours, and values have round ticks', () => {
  const day = [1000, 301_000];
  const hours = playedTicks(...day, 4, day).map((time) => playedTime(time, day));
  assert.deepEqual(hours, ['00:00', '06:00', '12:00', '18:00', '24:00']);
  assert.deepEqual(valueTicks(0, 73), [0, 20, 40, 60, 80]);
});

test('a tiny cost is a number, so that it can have a sign and label an axis', () => {
  assert.deepEqual([0.000042, -0.000042].map(euros), ['0.0042 ct', '−0.0042 ct']);
});

test('a long time keeps its next smaller unit', () => {
  const minutes = [90, 156, 540, 60 * 52].map((length) => duration(length * 60_000));
  assert.deepEqual(minutes, ['90 min', '2 h 36 min', '9 h', '2 d 4 h']);
});

test('a time in a message is local, as all other times are', () => {
  const time = '2026-01-03T21:06:50Z';
  assert.equal(plain(`until ${time}.`), `until ${moment(Date.parse(time))}.`);
});

test('only a name of this machine gets the port of its gateway', () => {
  const gateway = { localHttpPort: 8080, localTlsPort: 8443 };
  const all = ['a.localhost', 'https://a.localhost', 'a.localhost:19000', 'https://a.example'];
  assert.deepEqual(
    all.map((address) => withLocalPort(address, gateway)),
    ['a.localhost:8080', 'https://a.localhost:8443', 'a.localhost:19000', 'https://a.example'],
  );
});
