import { svelte } from '@sveltejs/vite-plugin-svelte';
import { defineConfig } from 'vite';
import { budget, land, licenses } from './build/plugins.js';

export default defineConfig({
  base: '/ui/',
  plugins: [svelte(), land(), licenses(), budget(150_000)],
  server: { proxy: { '^/(v1|apis?)/': process.env.KRAKE_SERVER ?? 'http://127.0.0.1:7443' } },
  build: {
    // The content security policy refuses data: URLs.
    assetsInlineLimit: 0,
    cssCodeSplit: false,
    modulePreload: false,
    rollupOptions: {
      checks: { pluginTimings: false },
      output: {
        entryFileNames: 'app.js',
        chunkFileNames: '[name].js',
        assetFileNames: 'app[extname]',
      },
    },
  },
});
