// The terms of the savings report, and its parts as charts need them.
import type { Mark } from '../charts/TimeChart.svelte';
import { nameOf } from './api.svelte';
import { euros, grams, kilowattHours, number } from './format';
import { route } from './route.svelte';
import type { Amounts, Baselines, Failure, Figures, Report } from './types';

export type Baseline = keyof Baselines;
export type Compared = Baseline | 'withoutWaiting';

export const BASELINES: Record<Baseline, string> = {
  average: 'average of the allowed sites',
  first: 'site where it first ran',
  best: 'best single site in hindsight',
};

export const PERIODS: Record<string, string> = {
  '1h': 'last hour',
  '24h': 'last 24 hours',
  '7d': 'last 7 days',
  '30d': 'last 30 days',
  '90d': 'last 90 days',
};

export const CARBON = { key: 'carbonGrams', name: 'Carbon', format: grams } as const;
export const COST = { key: 'cost', name: 'Cost', format: euros } as const;
export const ENERGY = { key: 'energyKwh', name: 'Energy', format: kilowattHours } as const;
export type Quantity = typeof CARBON | typeof COST | typeof ENERGY;

/** The choice in the URL if it is one of `options`, else `usual`. */
export const chosen = <T extends string>(
  name: string,
  options: Record<T, string>,
  usual: NoInfer<T>,
) => (Object.hasOwn(options, route.get(name)) ? (route.get(name) as T) : usual);

export const chosenPeriod = () => chosen('since', PERIODS, '7d');
export const chosenBaseline = () => chosen('baseline', BASELINES, 'average');

export const amountsOf = (figures: Figures, baseline: Compared) =>
  baseline === 'withoutWaiting' ? figures.withoutWaiting : figures.baselines[baseline];

/** What a baseline would have used more. Negative if it would have used less. */
export function saved(figures: Figures, baseline: Compared, key: keyof Amounts): number | null {
  const [actual, other] = [figures.actual[key], amountsOf(figures, baseline)[key]];
  return actual === null || other === null ? null : other - actual;
}

/** The use against a baseline, such as `12 % more`. A loss has a colour just as a gain has. */
export function compared({ total, tooSmall }: Report, baseline: Compared, key: keyof Amounts) {
  const [amount, other] = [saved(total, baseline, key), amountsOf(total, baseline)[key] ?? 0];
  if (amount === null) return { text: 'no data' };
  const percent = other ? Math.round((amount / Math.abs(other)) * 1000) / 10 : 0;
  if (!percent) return { text: 'the same' };
  if (percent < 0 && baseline === 'best' && tooSmall.length) return { text: 'out of reach' };
  return {
    text: `${number(Math.abs(percent))} % ${percent > 0 ? 'less' : 'more'}`,
    tone: percent > 0 ? ('good' as const) : ('bad' as const),
  };
}

/** Says that the best single site was out of reach, if it was. */
export const outOfReach = ({ tooSmall }: Report) =>
  tooSmall.length
    ? `The best single site (${tooSmall.join(', ')}) could not have held everything.`
    : '';

/** The start of each period, and the end of the last one. */
export const timesOf = (starts: string[], until: string) => [...starts, until].map(Date.parse);

export const failureMarks = (failures: Failure[]): Mark[] =>
  failures.map(({ site, from }) => ({
    time: Date.parse(from),
    text: `${site} failed`,
    isFailure: true,
  }));

export const marksOf = (report: Report): Mark[] => [
  ...failureMarks(report.failures),
  ...report.moves.map((move) => ({
    time: Date.parse(move.time),
    text: `${nameOf(move)}: ${move.from} → ${move.to}`,
    isFailure: false,
  })),
];
