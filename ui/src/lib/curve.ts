// A metric of a site over the window of a Job: its recorded hours, and then its forecast.
import type { Reading, SiteHistory } from './types';

/**
 * `times` has the start of each hour, and then the end of the last one. The values from the index
 * `known` on are guessed. There is no curve without a forecast.
 */
export function curveOf(
  name: string,
  { value, forecast }: Reading,
  history: SiteHistory | undefined,
  [from, to]: number[],
) {
  if (!forecast?.values.length) return undefined;
  const [start, hour] = [Date.parse(forecast.start), forecast.hourMillis];
  const past = (history?.times ?? [])
    .map((time, at) => ({ time: Date.parse(time), value: history?.metrics[name]?.[at] ?? null }))
    .filter(({ time }) => time + hour > from && time < start);
  const coming = [value, ...forecast.values]
    .map((value, at) => ({ time: start + at * hour, value }))
    .filter(({ time }, at) => !at || time < to);
  const all = [...past, ...coming];
  return {
    times: [...all.map(({ time }) => time), start + coming.length * hour],
    values: all.map(({ value }) => value),
    known: past.length + 1 + forecast.published,
  };
}
