// Axes of charts.

/** About four round values that cover `low` to `high`. */
export function valueTicks(low: number, high: number): number[] {
  const rough = (high - low || 1) / 4;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * [1, 2, 5, 10].find((factor) => factor * power >= rough * 0.999)!;
  const first = Math.floor(low / step);
  const length = Math.max(Math.ceil(high / step) - first, 1) + 1;
  return Array.from({ length }, (_, index) => (first + index) * step);
}

const MINUTES = [1, 2, 5, 10, 30, 60, 180, 360, 720, 1440, 2880, 10_080, 20_160, 43_200];
const STEPS = [5, 15, 30, ...MINUTES.map((minutes) => minutes * 60)].map((step) => step * 1000);

/** At most `most` round local times between `from` and `to`. */
export function timeTicks(from: number, to: number, most: number): number[] {
  const step = STEPS.find((step) => (to - from) / step <= most) ?? STEPS.at(-1)!;
  const offset = new Date(from).getTimezoneOffset() * 60_000;
  const ticks = [];
  for (let at = Math.ceil((from - offset) / step) * step + offset; at <= to; at += step) {
    ticks.push(at);
  }
  return ticks;
}

/** At most `most` whole hours of a day that is played from `start` to `end`. */
export function playedTicks(from: number, to: number, most: number, [start, end]: number[]) {
  const hour = (end - start) / 24;
  const step = hour * ([1, 2, 3, 6, 12].find((hours) => (to - from) / hour / hours <= most) ?? 24);
  const first = Math.ceil((from - start) / step);
  const length = Math.min(Math.floor((to - start) / step) - first + 1, most + 1);
  return Array.from({ length }, (_, index) => start + (first + index) * step);
}

/** The mean of each `size` neighbours. Unknown values do not count, and are not zero. */
export const means = (values: (number | null | undefined)[], size: number) =>
  Array.from({ length: Math.ceil(values.length / size) }, (_, index) => {
    const known = values.slice(index * size, (index + 1) * size).filter((value) => value != null);
    return known.length ? known.reduce((sum, value) => sum + value) / known.length : null;
  });
