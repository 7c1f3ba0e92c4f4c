import svelte from 'eslint-plugin-svelte';
import ts from 'typescript-eslint';

export default [
  { ignores: ['dist'] },
  ...ts.configs.recommended,
  ...svelte.configs.recommended,
  {
    files: ['**/*.svelte', '**/*.svelte.ts'],
    languageOptions: { parserOptions: { parser: ts.parser } },
    rules: {
      // Names, messages and logs come from users, and must stay text.
      'svelte/no-at-html-tags': 'error',
      // The content security policy refuses style attributes. `style:` directives pass.
      'no-restricted-syntax': ['error', 'SvelteAttribute[key.name="style"]'],
      // Large collections are replaced as a whole, which is faster than tracking their entries.
      'svelte/prefer-svelte-reactivity': 'off',
    },
  },
];
