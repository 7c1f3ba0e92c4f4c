// The outlines of the countries.
import { geoPath, type GeoProjection } from 'd3-geo';
import { merge, mesh } from 'topojson-client';

async function load() {
  const world = await (await fetch('/ui/land.json')).json();
  const { countries } = world.objects;
  return [merge(world, countries.geometries), mesh(world, countries, (a, b) => a !== b)];
}

let shapes: ReturnType<typeof load> | undefined;
const drawn = new Map<string, string[]>();

/** SVG paths of the land and of its borders. Projecting is slow, so a few results are kept. */
export async function outlines(projection: GeoProjection): Promise<string[]> {
  const key = `${[projection.scale(), projection.translate(), projection.clipExtent()]}`;
  if (!drawn.has(key)) {
    const loaded = await (shapes ??= load());
    // The marks are painted first.
    await new Promise((resolve) => setTimeout(resolve, 20));
    if (drawn.size > 4) drawn.clear();
    drawn.set(
      key,
      loaded.map((shape) => geoPath(projection).digits(1)(shape) ?? ''),
    );
  }
  return drawn.get(key)!;
}
