import assert from 'node:assert/strict';
import { existsSync } from 'node:fs';
import { test } from 'node:test';
import { MANUAL, manualPage } from '../../src/manual';
import { read, sources } from './sources';

/** As `anchors` in xtask/src/links.rs. */
function anchors(page: string): string[] {
  const headings = page.replace(/^```[^]*?^```/gm, '').match(/^#+ .*/gm) ?? [];
  return headings.map((it) =>
    it
      .replace(/^#+ /, '')
      .toLowerCase()
      .replaceAll(' ', '-')
      .replace(/[^\w-]/g, ''),
  );
}

void test('every link to the manual has its page and its heading', () => {
  const pattern = /['"`](?:\/manual\/)?((?:explanation|howto|reference|tutorial)\/[^'"`]+)/g;
  const links = sources('src', /(?<!\.d)\.tsx?$/).flatMap(([, text]) =>
    [...text.matchAll(pattern)].map((it) => it[1] ?? ''),
  );
  assert(links.length > Object.keys(MANUAL).length);
  const isBroken = (link: string) => {
    const [page, anchor] = link.split('#');
    const file = `../docs/${page}.md`;
    return !existsSync(file) || (anchor !== undefined && !anchors(read(file)).includes(anchor));
  };
  assert.deepEqual(links.filter(isBroken), []);
});

void test('every view has its own page of the manual', () => {
  const views = [...read('src/shell/routes.tsx').matchAll(/\{ name: '([\w-]*)'/g)].map((it) => `/${it[1]}`);
  assert(views.includes('/vms'));
  assert.deepEqual(
    views.filter((it) => !MANUAL[it]),
    [],
  );
});

void test('a view gets the page of the nearest path', () => {
  for (const [path, page] of [
    ['', '/'],
    ['vms', '/vms'],
    ['vms/placement', '/vms/*'],
    ['vms/web-1/placement', '/vms/*/placement'],
    ['vms/web-1/activity', '/vms/*'],
    ['access/pools', '/access/pools'],
    ['sites/replications/db', '/sites/replications'],
    ['tasks/7', '/tasks'],
    ['no-such-view', '/'],
  ] as const)
    assert.equal(manualPage(path.split('/').filter(Boolean)), MANUAL[page], path);
});
