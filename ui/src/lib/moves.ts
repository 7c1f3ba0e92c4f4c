// Which moves the map and the tables show as under way.
import type { App } from './types';

/** The moves of an application that are under way. A copy without a successor is not one. */
export function movesOf({ copies, transfer }: App): { from: string; to: string }[] {
  // A move with data has no copy at the new site until its commit.
  if (transfer) return [{ from: transfer.from, to: transfer.to }];
  return copies.flatMap((old) => {
    if (old.role !== 'outgoing') return [];
    const next = copies.find(({ role, slot }) => role === 'active' && slot === old.slot);
    return next ? [{ from: old.site, to: next.site }] : [];
  });
}
