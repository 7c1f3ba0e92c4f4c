// How full a site is, with the work of all users.
import type { Site } from './types';

/** The used or reserved share of its scarcest resource. Undefined if it reports no capacity. */
export function fullness({ backends }: Pick<Site, 'backends'>): number | undefined {
  const shares = (['cpuMillis', 'memoryBytes', 'pods'] as const).flatMap((key) => {
    const sum = (part: 'total' | 'free') =>
      backends.reduce((sum, backend) => sum + backend[part][key], 0);
    return sum('total') ? [1 - sum('free') / sum('total')] : [];
  });
  return shares.length ? Math.max(...shares, 0) : undefined;
}

export const percentFull = (share?: number) =>
  share === undefined ? '' : `${Math.round(share * 100)} % full`;
