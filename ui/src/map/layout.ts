// Where the marks, labels and arcs of the map go, in pixels.
import { geoAzimuthalEqualArea, geoCentroid, geoDistance, geoNaturalEarth1 } from 'd3-geo';

export type Point = [number, number];
export type Box = { x: number; y: number; width: number; height: number };

/** A projection that shows all `places` (longitude, latitude), with room for their labels. */
export function fit(places: Point[], width: number, height: number) {
  const shape = { type: 'MultiPoint' as const, coordinates: places };
  const center = geoCentroid(shape);
  const isRegion = places.every((place) => geoDistance(place, center) < 0.8);
  const projection = isRegion
    ? geoAzimuthalEqualArea().rotate([-center[0], -center[1]]).clipAngle(90)
    : geoNaturalEarth1();
  // Sites that are close to each other still get some of their country around them.
  const around = isRegion ? [-4.5, 4.5].map((by) => [center[0] + by, center[1] + by]) : [];
  const [x, y] = [Math.min(width * 0.14, 120), 62];
  return projection
    .fitExtent(
      [
        [x, y],
        [width - x, height - y],
      ],
      { ...shape, coordinates: [...places, ...around] },
    )
    .clipExtent([
      [-4, -4],
      [width + 4, height + 4],
    ]);
}

/** Pushes points apart until they are `gap` from each other, so that each can be clicked. */
export function spread(points: Point[], gap: number): Point[] {
  const moved = points.map(([x, y], i): Point => [x + Math.cos(i) / 9, y + Math.sin(i) / 9]);
  for (let round = 0, isTight = true; round < 40 && isTight; round++) {
    isTight = false;
    moved.forEach((a, index) => {
      for (const b of moved.slice(index + 1)) {
        const [dx, dy] = [b[0] - a[0], b[1] - a[1]];
        const distance = Math.hypot(dx, dy);
        if (distance >= gap - 0.5) continue;
        const push = (gap - distance) / distance / 2;
        [a[0], a[1]] = [a[0] - dx * push, a[1] - dy * push];
        [b[0], b[1]] = [b[0] + dx * push, b[1] + dy * push];
        isTight = true;
      }
    });
  }
  return moved;
}

const overlap = (a: Box, b: Box) =>
  a.x < b.x + b.width && b.x < a.x + a.width && a.y < b.y + b.height && b.y < a.y + a.height;

type Mark = { x: number; y: number; radius: number; width: number; height: number };

/** A free place beside each mark for its label, or none. Earlier marks choose first. */
export function placeLabels(marks: Mark[], right: number, bottom: number): (Box | undefined)[] {
  const taken = marks.map(({ x, y, radius }) => {
    // A label that touches another site's mark would seem to be its label.
    const r = radius + 4;
    return { x: x - r, y: y - r, width: 2 * r, height: 2 * r };
  });
  const isFree = (box: Box) =>
    box.x > 2 &&
    box.y > 2 &&
    box.x + box.width < right - 2 &&
    box.y + box.height < bottom - 2 &&
    !taken.some((other) => overlap(box, other));
  return marks.map(({ x, y, radius, width, height }) => {
    const gap = radius + 5;
    const [east, west, north, south] = [x + gap, x - gap - width, y - gap - height, y + gap];
    const [middle, level] = [x - width / 2, y - height / 2];
    const corners = [
      [east, level],
      [west, level],
      [middle, north],
      [middle, south],
      [east, y - height],
      [east, y],
      [west, y - height],
      [west, y],
    ];
    // Arcs mostly arrive from the middle, so a label prefers the side that faces away from it.
    const outwards = ([left, top]: number[]) =>
      Math.hypot(left + width / 2 - right / 2, top + height / 2 - bottom / 2);
    const sides = corners.splice(0, 4).sort((a, b) => outwards(b) - outwards(a));
    const box = [...sides, ...corners].map(([x, y]) => ({ x, y, width, height })).find(isFree);
    if (box) taken.push(box);
    return box;
  });
}

/** A curve from the rim of one mark to that of another. The way back bends to the other side. */
export function arc(from: Mark, to: Mark): string {
  const x = (from.x + to.x) / 2 + (to.y - from.y) * 0.22;
  const y = (from.y + to.y) / 2 - (to.x - from.x) * 0.22;
  const rim = (mark: Mark, gap: number) => {
    const share = (mark.radius + gap) / Math.hypot(x - mark.x, y - mark.y);
    return `${mark.x + (x - mark.x) * share},${mark.y + (y - mark.y) * share}`;
  };
  return `M${rim(from, 3)}Q${x},${y} ${rim(to, 9)}`;
}

const pen = document.createElement('canvas').getContext('2d')!;

export function textWidth(text: string, weight: number): number {
  pen.font = `${weight} 12px Inter, system-ui, sans-serif`;
  return pen.measureText(text).width;
}
