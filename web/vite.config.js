import { appendFileSync, readFileSync } from 'node:fs';
import { defineConfig } from 'vite';

/** noVNC's own license file only refers to these texts, which have to ship with its code. */
function novncNotices() {
  const read = (file) => readFileSync(`node_modules/@novnc/novnc/${file}`, 'utf8');
  const { version } = JSON.parse(read('package.json'));
  return [
    `\n## Parts of @novnc/novnc - ${version}`,
    `It is bundled unchanged. Its source is at https://github.com/novnc/noVNC/tree/v${version}.`,
    read('docs/LICENSE.MPL-2.0'),
    '### vendor/pako',
    read('vendor/pako/LICENSE'),
    '### core/crypto/des.js',
    `${read('core/crypto/des.js').split('*/')[0]}*/\n`,
  ].join('\n\n');
}

export default defineConfig({
  plugins: [{ name: 'novnc-notices', writeBundle: ({ dir }) => appendFileSync(`${dir}/licenses.txt`, novncNotices()) }],
  build: {
    // The first versions with `light-dark()`, popovers and `AbortSignal.any`.
    target: ['chrome123', 'firefox125', 'safari17.5'],
    // The content security policy allows no `data:` URLs.
    assetsInlineLimit: 0,
    modulePreload: { polyfill: false },
    // The top-level `await` in noVNC would otherwise split the first load into many files.
    rolldownOptions: { output: { codeSplitting: { groups: [{ name: 'app', tags: ['$initial'] }] } } },
    license: { fileName: 'licenses.txt' },
  },
});
