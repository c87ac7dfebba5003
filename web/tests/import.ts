// The step of `console.test.ts` about the wizard that imports VMs of other products.

import assert from 'node:assert/strict';
import { mkdir, readFile, rm, writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import type { Page } from 'playwright-core';
import { button, dialog, field, inaccessible, rest, step, submit, unreadable, visit } from './browser.js';
import { bell } from './cluster.js';
import { ask, option } from './daily.js';

const VM = 'moved-in';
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
  await page.screenshot({ path: '.build/screenshots/import-review.png', caret: 'initial' });
  assert.deepEqual([...(await inaccessible(page)), ...(await unreadable(page))], []);
}

export function importFromProxmox(page: Page): void {
  step('the wizard imports a VM of Proxmox VE, and blocks one whose disk is missing', async () => {
    const { storages } = await rest<{ storages: { name: string; path: string }[] }>(page, 'GET', '/storages');
    const storage = storages.find((it) => it.name === 'default') ?? assert.fail('no default storage');
    const directory = join(storage.path, 'from-proxmox');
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
    const { spec } = await rest<{ spec: { disks: { path: string }[] } }>(page, 'GET', `/vms/${VM}`);
    assert.deepEqual(await readFile(spec.disks[0]?.path ?? ''), Buffer.alloc(1 << 20, 7));

    await bell('vm', 'delete', VM, '--delete-disks', '--yes');
    await rm(directory, { recursive: true });
  });
}
