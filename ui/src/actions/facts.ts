// What a user confirms with a plan. A dialog asks again if a newer plan has a further fact.
import type { Paragraph, Plan } from '../lib/types';

/** Sizes, times and progress change all the time, and are no reason to ask again. */
const withoutNumbers = (text: string) => text.replace(/(?<![\w/-])\d[\w.:-]*/g, '');

export const factsOfDrain = (paragraphs: Paragraph[]) =>
  paragraphs.flatMap(({ heading, lines }) =>
    lines.map((line) => `${heading}: ${withoutNumbers(line)}`),
  );

export const factsOfPlan = ({ effects, warnings }: Pick<Plan, 'effects' | 'warnings'>) =>
  [...effects.map(({ text }) => text), ...warnings].map(withoutNumbers);

/** Work that has ended since a plan was shown is no new fact. */
export function hasNewFacts(shown: string[], now: string[]): boolean {
  const known = new Set(shown);
  return now.some((fact) => !known.has(fact));
}
