// The steps of `console.test.ts` about importing VMs of other products.

import assert from 'node:assert/strict';
import { mkdir, readFile, rm, writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import type { Page } from 'playwright-core';
import {
  button,
  dialog,
  expectedRefusals,
  field,
  inaccessible,
  rest,
  step,
  submit,
  unreadable,
  visit,
} from './browser.ts';
import { bell, eventually } from './cluster.ts';
import { ask, listed, option, toast } from './daily.ts';

const VM = 'moved-in';
const WARM = ['warm-1', 'warm-2', 'warm-3'];
const MARKUP = '<b>bold';

/** The configuration of a Proxmox VE guest with one disk. */
function configuration(id: number, name: string): string {
  const lines = [
    'boot: order=virtio0',
    'cores: 1',
    'memory: 64',
    `name: ${name}`,
    'ostype: l26',
    `virtio0: local:${id}/vm-${id}-disk-0.raw,size=1M`,
  ];
  return `${lines.join('\n')}\n`;
}

/** Writes two VMs, of which the second lacks its disk, and has a NIC. Returns the paths of their descriptions. */
async function writeSource(directory: string): Promise<string[]> {
  const [whole, broken] = [join(directory, '701.conf'), join(directory, `702${MARKUP}.conf`)];
  await mkdir(join(directory, 'images/701'), { recursive: true });
  await writeFile(join(directory, 'images/701/vm-701-disk-0.raw'), Buffer.alloc(1 << 20, 7));
  await writeFile(whole, configuration(701, 'old-name'));
  await writeFile(broken, `${configuration(702, 'old-name')}net0: virtio=BC:24:11:5E:00:02,bridge=vmbr7,tag=30\n`);
  return [whole, broken];
}

async function chooseSource(page: Page, files: string[], directory: string): Promise<void> {
  await visit(page, '/vms');
  await ask(page, 'v2v');
  await option(page, 'Import VMs from another product… Action').click();
  await field(page, 'Descriptions').setInputFiles(files);
  assert.equal(await dialog(page).getByRole('link', { name: 'Manual' }).getAttribute('href'), '/manual/howto/import');
  const directories = field(page, 'Directories of the disks');
  await directories.fill('relative');
  await button(dialog(page), 'Next').click();
  await directories.and(page.locator('[aria-invalid=true]')).waitFor();
  await directories.fill(directory);
  await button(dialog(page), 'Next').click();
}

async function review(page: Page): Promise<void> {
  const table = page.getByRole('table', { name: 'VMs to import' });
  await table.getByText('has no bridge').waitFor();
  await table.getByText('copy the disks to a place that a node can read').waitFor();
  assert(await field(table, `Select 702${MARKUP}.conf`).isDisabled());
  assert.equal(await table.locator('b').count(), 0);
  const duplicates = table.getByText('Another VM in this list has the same name.');
  assert.equal(await duplicates.count(), 2);

  await field(table, 'Name for 701.conf').fill(VM);
  await duplicates.first().waitFor({ state: 'detached' });
  assert(await button(dialog(page), 'Import 1 VM').isDisabled());
  await field(page, 'They are all off').check();
  await button(dialog(page), 'Import 1 VM').and(page.locator(':enabled')).waitFor();
  const row = table.getByRole('row').filter({ has: field(page, 'Name for 701.conf') });
  assert.match(await row.innerText(), /Ready\s+Proxmox VE\s+Copy\s+1 MiB/);
  await dialog(page).getByText('1 of 2 VMs selected, with 1 MiB of disks. 1 is blocked.').waitFor();
  await capture(page, 'import-review');
}

async function sourceDirectory(page: Page, name: string): Promise<string> {
  const { storages } = await rest<{ storages: { name: string; path: string }[] }>(page, 'GET', '/storages');
  const storage = storages.find((it) => it.name === 'default') ?? assert.fail('no default storage');
  return join(storage.path, name);
}

async function diskOf(page: Page, vm: string): Promise<Buffer> {
  const { spec } = await rest<{ spec: { disks: { path: string }[] } }>(page, 'GET', `/vms/${vm}`);
  return readFile(spec.disks[0]?.path ?? '');
}

async function capture(page: Page, name: string): Promise<void> {
  await page.screenshot({ path: `.build/screenshots/${name}.png`, caret: 'initial' });
  assert.deepEqual([...(await inaccessible(page)), ...(await unreadable(page))], []);
}

export function importFromProxmox(page: Page): void {
  step('the wizard imports a VM of Proxmox VE, and blocks one whose disk is missing', async () => {
    const directory = await sourceDirectory(page, 'from-proxmox');
    await chooseSource(page, await writeSource(directory), directory);

    await field(page, 'vmbr7.30').selectOption('bridge:');
    await field(page, 'Bridge for vmbr7.30').fill('br-moved');
    await button(dialog(page), 'Next').click();
    await review(page);

    const reply = page.waitForResponse('**/api/v1/vm-import');
    await submit(page, 'Import 1 VM');
    const { task } = (await (await reply).json()) as { task: number };
    const { outcome, error } = await rest<{ outcome: string; error: string }>(page, 'GET', `/tasks/${task}/wait`);
    assert.equal(outcome, 'done', error);
    await page.locator('main').getByRole('link', { name: VM, exact: true }).waitFor();
    assert.deepEqual(await diskOf(page, VM), Buffer.alloc(1 << 20, 7));

    await bell('vm', 'delete', VM, '--delete-disks', '--yes');
    await rm(directory, { recursive: true });
  });
}

const diskFile = (directory: string, id: number) => join(directory, `images/${id}/vm-${id}-disk-0.raw`);
const rowOf = (page: Page, name: string) => page.getByRole('row').filter({ has: field(page, `Select ${name}`) });

/** The disks of the warm copies, which are listed while they are unfinished too. */
async function warmDisks(page: Page): Promise<string[]> {
  const { volumes } = await rest<{ volumes: { name: string }[] }>(page, 'GET', '/volumes?kind=disk');
  return volumes.map((it) => it.name).filter((it) => it.startsWith('warm-'));
}

/** Has the wizard begin warm copies of stopped VMs, whose IDs count from `firstId`. */
async function copyWarm(page: Page, directory: string, names: string[], firstId: number, tag: string): Promise<void> {
  const files = [];
  for (const [index, name] of names.entries()) {
    const id = firstId + index;
    await mkdir(join(directory, `images/${id}`), { recursive: true });
    await writeFile(diskFile(directory, id), Buffer.alloc(1 << 20, 7));
    await writeFile(join(directory, `${id}.conf`), configuration(id, name));
    files.push(join(directory, `${id}.conf`));
  }
  await visit(page, '/vms');
  await button(page, 'Import VM').click();
  await page.getByRole('menuitem', { name: 'From VMware' }).click();
  await field(page, 'Descriptions').setInputFiles(files);
  await field(page, 'Directories of the disks').fill(directory);
  await field(dialog(page), 'Disks').selectOption('warm');
  await field(dialog(page), 'Tags').fill('no tag');
  expectedRefusals.push(...names.map(() => '/vm-import-plan'));
  await button(dialog(page), 'Next').click();
  await field(dialog(page), 'Tags').and(page.locator('[aria-invalid=true]')).waitFor();
  await field(dialog(page), 'Tags').fill(tag);
  await capture(page, 'import-warm');
  await button(dialog(page), 'Next').click();
  await page.getByText('No NIC was found').waitFor();
  await button(dialog(page), 'Next').click();
  await submit(page, names.length === 1 ? 'Copy 1 VM' : `Copy ${names.length} VMs`);
  for (const name of names) await rowOf(page, name).getByText('Ready to cut over').waitFor();
}

export function importWarm(page: Page): void {
  let directory = '';

  step('warm copies wait in their list, and their tasks neither end nor look busy', async () => {
    directory = await sourceDirectory(page, 'warm-from-proxmox');
    await copyWarm(page, directory, WARM.slice(0, 2), 711, 'wave=1');
    await copyWarm(page, directory, WARM.slice(2), 713, 'wave=2');
    assert.match(await rowOf(page, 'warm-1').innerText(), /Proxmox VE\s+711\.conf\s+1 MiB\s+wave=1[^]*Never/);
    await page.getByRole('region', { name: 'Task panel' }).getByText('3 waiting').waitFor();
    await capture(page, 'warm-imports');
    assert.doesNotMatch(await bell('vm', 'list'), /warm-/);

    await visit(page, '/vms');
    await page.getByRole('link', { name: '3 warm imports' }).click();
    await button(page, 'Actions for warm-1').click();
    await page.getByRole('menuitem', { name: 'Test boot…' }).click();
    await field(page, 'Keep the clone').selectOption('600');
    await capture(page, 'warm-test');
    await submit(page, 'Cancel');
  });

  step('a wave is cut over, with the changes that were made after its copy', async () => {
    const changed = Buffer.alloc(1 << 20, 7).fill(9, 4096, 8192);
    await writeFile(diskFile(directory, 711), changed);
    await visit(page, '/vms');
    await ask(page, 'cutover');
    await option(page, 'Warm imports View').click();
    await field(page, 'Tag').selectOption('wave=1');
    await eventually(async () => assert.deepEqual(await listed(page), WARM.slice(0, 2)));
    await field(page, 'Select all on this page').check();
    await button(page, 'Cut over…').click();
    await field(page, 'Descriptions').setInputFiles(join(directory, '711.conf'));
    await button(dialog(page), 'Next').click();
    await dialog(page).getByText('The present description of warm-2').first().waitFor();
    await field(page, 'Descriptions').and(page.locator('[aria-invalid=true]')).waitFor();
    await field(page, 'Descriptions').setInputFiles([join(directory, '711.conf'), join(directory, '712.conf')]);
    await capture(page, 'cutover-source');
    await button(dialog(page), 'Next').click();

    const table = page.getByRole('table', { name: 'Cutovers' });
    await table.getByRole('row', { name: /^warm-1 Ready virtio0: 1 MiB to compare, because / }).waitFor();
    await table.getByRole('row', { name: /^warm-2 Ready virtio0: unchanged/ }).waitFor();
    assert(await button(dialog(page), 'Cut over 2 VMs').isDisabled());
    await field(page, 'They are all off').check();
    await capture(page, 'cutover-review');
    await submit(page, 'Cut over 2 VMs');
    await toast(page, 'Cut over: done for 2 VMs').waitFor();
    assert.deepEqual(await diskOf(page, 'warm-1'), changed);
    assert.deepEqual(await diskOf(page, 'warm-2'), Buffer.alloc(1 << 20, 7));
    await bell('vm', 'delete', ...WARM.slice(0, 2), '--delete-disks', '--yes');
  });

  step('a discarded copy leaves no disk, and its source stays', async () => {
    await eventually(async () => assert.equal((await warmDisks(page)).length, 1));
    await field(page, 'Tag').selectOption('');
    await button(page, 'Actions for warm-3').click();
    await page.getByRole('menuitem', { name: 'Discard…' }).click();
    await submit(page, 'Discard');
    await page.getByText('No warm imports').waitFor();
    await eventually(async () => assert.deepEqual(await warmDisks(page), []));
    assert.deepEqual(await readFile(diskFile(directory, 713)), Buffer.alloc(1 << 20, 7));
    await rm(directory, { recursive: true });
  });
}
