import { defineConfig } from 'vite';

export default defineConfig({
  build: {
    // The first versions with `light-dark()`, popovers and `AbortSignal.any`.
    target: ['chrome123', 'firefox125', 'safari17.5'],
    // The content security policy allows no `data:` URLs.
    assetsInlineLimit: 0,
    modulePreload: { polyfill: false },
    license: { fileName: 'licenses.txt' },
  },
});
