// Metrics and the node's messages in the words and units of people.
import { moment, number, roughly } from './format.ts';
import type { Metric } from './types';

const NAMES: Record<string, string> = {
  erf: 'heat reuse',
  pue: 'power overhead',
  energy_cost: 'energy cost',
};

export const metricName = (metric: string) =>
  Object.hasOwn(NAMES, metric) ? NAMES[metric] : metric.replaceAll('_', ' ');

/** The options of a selection of metrics. */
export const metricNames = (metrics: Record<string, Metric>) =>
  Object.fromEntries(Object.keys(metrics).map((metric) => [metric, metricName(metric)]));

/** A metric's value with its unit. A share is in percent, and a price in cents. */
export function measure(value: number | null | undefined, metric?: Metric): string {
  if (value == null) return 'no data';
  const { unit = '', max = Infinity } = metric ?? {};
  if (unit === 'ratio') return max <= 1 ? `${roughly(value * 100, 1)} %` : `${number(value)}×`;
  if (unit === 'EUR/kWh') return `${roughly(value * 100, 1)} ct/kWh`;
  return `${unit ? roughly(value, 2) : number(value)} ${unit.replace('EUR', '€')}`.trim();
}

/** A message with people's names of metrics, prices in cents, and local times. */
export const plain = (text: string) =>
  text
    .replace(/\d{4}(-\d\d){2}T\d\d(:\d\d){2}(\.\d+)?Z/g, (time) => moment(Date.parse(time)))
    .replace(/(?<![\w/.-])(erf|pue|energy_cost)(?![\w/-])/g, metricName)
    .replace(/-?[\d.]+(?=( instead of -?[\d.]+)? EUR\/kWh)/g, (euros) => number(+euros * 100))
    .replace(/(\d) EUR\/kWh/g, '$1 ct/kWh');

/** The part of a move's reason that fits into a line: what was gained, or else what happened. */
export function gist(reason: string): string {
  const gained = /^\S+ is better than .*: ([^:]+ against [^:]+)$/.exec(reason);
  return gained?.[1] ?? reason.split('; ')[0];
}
