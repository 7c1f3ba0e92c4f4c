// Steps of the build: the outlines for the map, the licence texts, and the size limit.
import { readFileSync, readdirSync } from 'node:fs';
import { gzipSync } from 'node:zlib';
import { quantize } from 'topojson-client';
import { presimplify, simplify } from 'topojson-simplify';

/** Writes land.json: the countries of Natural Earth, with as much detail as a continent needs. */
export const land = () => ({
  name: 'land',
  generateBundle() {
    const world = JSON.parse(readFileSync('node_modules/world-atlas/countries-50m.json', 'utf8'));
    const geometries = world.objects.countries.geometries.map(({ type, arcs }) => ({ type, arcs }));
    world.objects = { countries: { type: 'GeometryCollection', geometries } };
    const source = JSON.stringify(quantize(simplify(presimplify(world), 0.012), 1e4));
    this.emitFile({ type: 'asset', fileName: 'land.json', source });
  },
});

/** Writes licenses.txt, with the licence of every package that is part of the built files. */
export const licenses = () => ({
  name: 'licenses',
  generateBundle(_, bundle) {
    const modules = Object.values(bundle).flatMap((file) => file.moduleIds ?? []);
    const names = modules.flatMap((id) => /.*node_modules\/((?:@.+?\/)?.+?)\//.exec(id)?.[1] ?? []);
    const texts = [...new Set([...names, 'world-atlas'])].sort().map((name) => {
      const file = readdirSync(`node_modules/${name}`).find((file) => /^licen[cs]e/i.test(file));
      return `== ${name}\n\n${readFileSync(`node_modules/${name}/${file}`, 'utf8').trim()}\n`;
    });
    const credit = 'The map is made with Natural Earth, whose data is in the public domain.\n';
    const source = [credit, ...texts].join('\n');
    this.emitFile({ type: 'asset', fileName: 'licenses.txt', source });
  },
});

/** Fails the build if all JavaScript together, compressed with gzip, is larger than `limit`. */
export const budget = (limit) => ({
  name: 'budget',
  writeBundle(_, bundle) {
    const scripts = Object.values(bundle).filter((file) => file.type === 'chunk');
    const bytes = scripts.reduce((sum, file) => sum + gzipSync(file.code).length, 0);
    const text = `${bytes} bytes of compressed JavaScript; the limit is ${limit}`;
    if (bytes > limit) this.error(text);
    console.log(text);
  },
});
