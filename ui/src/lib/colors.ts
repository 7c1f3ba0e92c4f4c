// Colours for values and for series.
import type { Metric } from './types';

/** From best to worst. Teal against brown stays distinct with every common colour blindness. */
const STOPS = ['#0b8f86', '#6cc5b4', '#f0d582', '#dd8b3a', '#9c3d1a'];

export const GRADIENT = `linear-gradient(to right, ${STOPS.join(', ')})`;
export const GREY = '#8c979d';

/** Where a value lies in its metric's range, from 0 (best) to 1 (worst). */
export function badnessOf(value: number, { min, max, lowerIsBetter }: Metric): number {
  const position = Math.min(Math.max((value - min) / (max - min), 0), 1);
  return lowerIsBetter ? position : 1 - position;
}

/** The colour for `badness`, which goes from 0 (best) to 1 (worst). */
export function shade(badness: number): string {
  const at = Math.min(Math.max(badness, 0), 0.999) * (STOPS.length - 1);
  const [low, share] = [Math.floor(at), Math.round((at % 1) * 100)];
  return `color-mix(in oklab, ${STOPS[low + 1]} ${share}%, ${STOPS[low]})`;
}

export const series = (index: number) => `var(--series-${index % 6})`;
