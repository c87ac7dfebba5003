// The console with 1,000 VMs. The tests share one cluster, and run in order.

import assert from 'node:assert/strict';
import { after, afterEach } from 'node:test';
import type { Locator } from 'playwright-core';
import {
  button,
  dialog,
  everyView,
  field,
  launch,
  logIn,
  problems,
  rest,
  settled,
  step,
  submit,
  unreadable,
  visit,
} from './browser.ts';
import { bell, EMULATED_BOOT, eventually, setting } from './cluster.ts';
import { addRepository, ask, listed, option, search, toast } from './daily.ts';
import { FIRST_LOAD_BYTES_MAX, measureFirstLoads } from './measure.ts';
import { takePictures } from './pictures.ts';

const TOTAL = 1000;
const RUNNING = ['db-1', 'db-2'];
const STOPPED = Array.from({ length: TOTAL - RUNNING.length }, (_, index) => `web-${index + 1}`);
const CREATED_AT_ONCE = 4;
/** Tagging all VMs may take this long, or this many times as long as creating them did, on a slow machine. */
const TAGGING_MS = 240_000;
const TAGGING_PER_CREATION_MAX = 3;
/** A view or a dialog that is larger shows all VMs where it should page or count them. */
const ELEMENTS_MAX = 6000;
const CHARACTERS_MAX = 25_000;
const DIALOG_CHARACTERS_MAX = 4000;

const browser = await launch();
const page = await logIn(browser, 1);
after(() => browser.close());
afterEach(() => assert.deepEqual(problems.splice(0), []));
let creationMs = 0;

async function create(name: string): Promise<void> {
  await rest(page, 'POST', '/provision', {
    vm: {
      spec: { name, vcpus: 2, memory_mib: 2048, disks: [{ format: 'raw' }] },
      pool: 'shop',
    },
    new_disks: [{ bytes: 1 << 20 }],
    edit: { set_tags: { env: name.endsWith('0') ? 'test' : 'prod' } },
  });
}

/** What is wrong with a view or a dialog that shows this many VMs. */
async function flaws(what: string, shown: Locator, charactersMax: number): Promise<string[]> {
  await settled(page);
  const [elements, text] = [await shown.locator('*').count(), await shown.innerText()];
  // A closed select shows only one of its options.
  const characters = text.length - (await shown.locator('select').allInnerTexts()).join('').length;
  const found = [
    elements > ELEMENTS_MAX && `has ${elements} elements`,
    characters > charactersMax && `has ${characters} characters`,
    ...(text.match(/.*“bell .*/g) ?? []),
    ...(await unreadable(page)),
  ];
  return found.filter((it) => it !== false).map((it) => `${what}: ${it}`);
}

/** Opens a dialog, examines it, and closes it. */
async function tryDialog(what: string, open: Locator): Promise<string[]> {
  await open.click();
  await dialog(page).waitFor();
  const found = await flaws(what, dialog(page), DIALOG_CHARACTERS_MAX);
  const foot = await dialog(page).locator('.dialog-foot').boundingBox();
  if (!foot || foot.y + foot.height > (page.viewportSize()?.height ?? 0))
    found.push(`${what}: its buttons are out of sight`);
  await button(dialog(page), 'Close dialog').click();
  await dialog(page).waitFor({ state: 'detached' });
  return found;
}

/** Tries each dialog of the view that is not in `tried`: those of its buttons, and of the first menu of each table. */
async function tryDialogs(path: string, tried: Set<string>): Promise<string[]> {
  const found = [];
  const isNew = (label: string) => {
    const key = `${path.split('/').slice(1, 2).join()}: ${label === 'Edit' ? path : label}`;
    return !tried.has(key) && !!tried.add(key);
  };
  const opensDialog = /^(Add|Back up now$|Create|Edit|Grant|Import|Insert|Invite|Accept|Take)|…$/;
  const buttons = page.locator('main button.button:not([aria-haspopup]):visible').filter({ hasText: opensDialog });
  for (const it of await buttons.all()) {
    const label = (await it.getAttribute('aria-label')) ?? (await it.innerText());
    if (isNew(label)) found.push(...(await tryDialog(`${path}, ${label}`, it)));
  }
  for (const menu of await page.locator('main :is(.page-head, .toolbar, tbody tr:first-child) [aria-haspopup]').all()) {
    await menu.click();
    const labels = await page.getByRole('menuitem').allInnerTexts();
    await page.keyboard.press('Escape');
    for (const label of labels.filter((it) => it.endsWith('…') && isNew(it))) {
      await menu.click();
      found.push(...(await tryDialog(`${path}, ${label}`, page.getByRole('menuitem', { name: label, exact: true }))));
    }
  }
  return found;
}

step('1,000 VMs are created, each with a disk, a tag, a pool and a backup policy', async () => {
  await rest(page, 'POST', '/networks', { name: 'lan', kind: 'bridge', bridge: 'br-lan' });
  await rest(page, 'PUT', '/pools/shop', { networks: ['lan'] });
  await addRepository(page, 'nas');
  await bell('backup', 'policy', 'set', 'nightly', '--repo', 'nas', '--tag', 'env', '--schedule', '@monthly');
  // An open console would follow each of the changes.
  await visit(page, '/account');
  const waiting = [...STOPPED];
  const work = async () => {
    for (let name; (name = waiting.pop());) await create(name);
  };
  const begun = performance.now();
  await Promise.all(Array.from({ length: CREATED_AT_ONCE }, work));
  creationMs = performance.now() - begun;
  const boot = EMULATED_BOOT ? ['--kernel', EMULATED_BOOT.kernel, '--cmdline', EMULATED_BOOT.cmdline] : [];
  for (const name of RUNNING) {
    await bell('vm', 'create', name, '--image', setting('IMAGE'), '--memory', '64M', ...boot);
    await rest(page, 'PATCH', `/vms/${name}/profile`, { set_tags: { env: 'prod' } });
    await bell('vm', 'start', name);
  }
});

// The files of BELLWETHER_WEB_DIR are not compressed, so this needs the embedded console.
step('the first load is small', async () => {
  for (const { path, bytes } of await measureFirstLoads(browser, await logIn(browser, 1)))
    assert(bytes <= FIRST_LOAD_BYTES_MAX, `${path} takes ${bytes} bytes`);
});

step('the pictures for the manual are taken', () => takePictures(page));

step('the lists count as people do, across their pages, and search by several terms', async () => {
  const names = [...RUNNING, ...STOPPED];
  await visit(page, '/vms');
  assert.deepEqual(await listed(page), names.slice(0, 50));
  await button(page, 'Next page').click();
  await eventually(async () => assert.deepEqual(await listed(page), names.slice(50, 100)));
  await search(page, 'web-99 tag:env=test', ['web-990']);
  await visit(page, '/backups');
  assert.deepEqual(await listed(page), names.slice(0, 100));
  await search(page, 'nightly 998', ['web-998']);
  await visit(page, '/storages');
  const disks = await page.getByRole('table', { name: 'Managed disks' }).locator('.strong').allTextContents();
  assert.deepEqual(
    disks,
    names.slice(0, 100).map((it) => `${it}-0`),
  );
  await ask(page, 'web-99');
  await option(page, 'web-99 VM, stopped').and(page.locator('[aria-selected=true]')).waitFor();
  await page.keyboard.press('Escape');
});

step('every view and every dialog stays small enough to read', async () => {
  const found = [];
  const tried = new Set<string>();
  for await (const path of everyView(page)) {
    found.push(...(await flaws(path, page.locator('main'), CHARACTERS_MAX)), ...(await tryDialogs(path, tried)));
  }
  assert.deepEqual(found, []);
  for (const it of ['backups: Add policy', 'networks: Edit firewall…', 'vms: Migrate…']) assert(tried.has(it), it);
  console.log(`${tried.size} dialogs were tried`);
});

step('all VMs are selected, and each dialog takes them', async () => {
  await visit(page, '/vms');
  await field(page, 'Select db-1').check();
  await button(page, 'Select all 1,000').click();
  await page.getByText('1,000 selected').waitFor();
  const tried = new Set<string>();
  await button(page, 'Tag…').waitFor();
  assert.deepEqual(await tryDialogs('/vms', tried), []);
  assert(tried.has('vms: Delete…'));
});

step('all VMs are tagged within the rate limit', async () => {
  await button(page, 'Tag…').click();
  await field(page, 'Add tags').fill('audited');
  await submit(page, 'Save');
  const timeout = Math.max(TAGGING_MS, TAGGING_PER_CREATION_MAX * creationMs);
  await toast(page, 'Tag: done for 1,000 VMs').waitFor({ timeout });
  assert.equal((await rest<{ total: number }>(page, 'GET', '/vms?tags=audited&page_size=1')).total, TOTAL);
});

step('a cancelled action lists each VM that it has not changed', async () => {
  await button(page, 'Set pool…').click();
  await field(dialog(page), 'Pool').selectOption('');
  await submit(page, 'Save');
  const row = page.getByRole('region', { name: 'Task panel' }).locator('li', { hasText: 'Set pool: 998 VMs' });
  await row.getByText(/^[1-9]\d* of 998/).waitFor();
  await button(row, 'Cancel').click();
  await dialog(page).getByText('Not tried, because you cancelled').first().waitFor();
  const { total } = await rest<{ total: number }>(page, 'GET', '/vms?pool=shop&page_size=1');
  await dialog(page).getByText(`Not done for ${total} of 998 VMs`).waitFor();
  assert.deepEqual(await flaws('the failures', dialog(page), DIALOG_CHARACTERS_MAX), []);
  await submit(page, 'Close');
  await row.getByText('Cancelled').waitFor();
});
