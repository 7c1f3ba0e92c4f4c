// With 'tree', Svelte creates elements one by one, and never parses a string as HTML.
export default { compilerOptions: { runes: true, fragments: 'tree' } };
