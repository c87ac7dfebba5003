// The steps of `console.test.ts` that run the cluster itself.

import assert from 'node:assert/strict';
import { mkdir, readFile, writeFile } from 'node:fs/promises';
import { dirname, join } from 'node:path';
import type { Locator, Page } from 'playwright-core';
import {
  button,
  dialog,
  expectedRefusals,
  field,
  inaccessible,
  rest,
  status,
  step,
  submit,
  unreadable,
  visit,
} from './browser.ts';
import { bell, eventually, setting } from './cluster.ts';

const scratch = (name: string) => join(dirname(setting('CONTROL')), name);

async function open(page: Page, path: string, label: string, item?: string): Promise<void> {
  await visit(page, path);
  await button(page, label).click();
  if (item) await page.getByRole('menuitem', { name: item }).click();
}

async function download(page: Page, link: Locator): Promise<Buffer> {
  const [file] = await Promise.all([page.waitForEvent('download'), link.click()]);
  return readFile(await file.path());
}

async function secret(page: Page): Promise<string> {
  const text = await dialog(page).locator('.secret code').innerText();
  await button(page, 'Close').click();
  return text;
}

export function administer(page: Page, vm: string): void {
  step('settings change, a host gets its command, and the configuration is backed up', async () => {
    await open(page, '/cluster', 'Edit Placement');
    const imbalance = field(page, 'Tolerated imbalance (%)');
    await imbalance.fill('500');
    expectedRefusals.push('/cluster');
    await button(dialog(page), 'Save').click();
    await imbalance.and(page.locator('[aria-invalid=true]')).waitFor();
    await imbalance.fill('33');
    await submit(page, 'Save');
    await page.locator('dd').getByText('33 %', { exact: true }).waitFor();
    await button(page, 'Create recovery key…').click();
    await button(page, 'Create').click();
    assert.match(await secret(page), /^bwrk1-/);
    assert((await download(page, button(page, 'Download'))).length > 1000);
    await open(page, '/nodes', 'Add host');
    await button(page, 'Create token').click();
    assert.match(await secret(page), /^bell join bwh1:\S+$/);
  });

  step('a new pairing allows only mapped networks, and a new network filters addresses', async () => {
    for (const [path, label, box] of [
      ['/sites', 'Invite a site', 'Its VMs get only mapped networks'],
      ['/sites', 'Accept an invitation', 'Its VMs get only mapped networks'],
      ['/networks', 'Create network', 'Filter addresses'],
    ] as const) {
      await open(page, path, label);
      const isChecked = await dialog(page).getByRole('checkbox', { name: box }).isChecked();
      await submit(page, 'Cancel');
      assert(isChecked, `${label}: "${box}" is not checked`);
    }
  });

  step('an ISO is recognised, columns sort, and a disk is encrypted and downloaded', async () => {
    await writeFile(scratch('setup.iso'), Buffer.alloc(1 << 20, 5));
    await bell('image', 'import', scratch('setup.iso'), '--name', 'zeta');
    await open(page, '/vms', 'Create VM');
    await field(page, 'Image').selectOption('zeta');
    await page.getByRole('checkbox', { name: 'Install from this image', checked: true }).waitFor();
    await submit(page, 'Cancel');
    await bell('vm', 'create', 'big', '--disk', 'image=zeta', '--memory', '1G');
    for (const first of [vm, 'big']) {
      await button(page, 'Memory').click();
      await page.locator('tbody tr:first-child', { hasText: first }).waitFor();
    }
    await open(page, '/vms/big/hardware', 'Actions for big-0', 'Move or encrypt…');
    await page.getByLabel('Encrypt it').check();
    await submit(page, 'Start');
    await button(page.locator('.toast', { hasText: 'Stays plain' }), 'Dismiss').click();
    await page.getByRole('cell', { name: 'Yes' }).waitFor();
    assert((await download(page, page.getByRole('link', { name: 'Download' }))).equals(Buffer.alloc(1 << 20, 5)));
    await open(page, '/vms/big/protection', 'Quarantine…');
    await submit(page, 'Quarantine');
    await page.getByText('This VM is quarantined').waitFor();
  });

  step("a policy is picked and run, and after a prune its backup is restored from the VM's page", async () => {
    await mkdir(scratch('repository'));
    await rest(page, 'POST', '/repositories', {
      name: 'nas',
      location: { path: scratch('repository') },
      secrets: { key: '5a'.repeat(32) },
    });
    await bell('backup', 'create', 'big');
    await open(page, '/backups/policies', 'Add policy');
    await field(page, 'Name').fill('weekly');
    await field(page, 'Covers').selectOption('some');
    await field(page, 'VMs').fill('big');
    await page.getByRole('option', { name: 'big', exact: true }).click();
    await field(page, 'Schedule').selectOption('Every Friday');
    await field(page, 'At').first().fill('22:05');
    assert.deepEqual([...(await inaccessible(page)), ...(await unreadable(page))], []);
    await submit(page, 'Save');
    assert.match(await bell('backup', 'policy', 'show', 'weekly'), /5 22 \* \* 5/);
    await open(page, '/backups/policies', 'Actions for weekly', 'Run now');
    await page.locator('main .badge.tone-ok').waitFor();
    await open(page, '/backups/repositories', 'Actions for nas', 'Prune…');
    await field(page, 'Keep last').fill('1');
    await field(page, 'Release pins of').fill('gone');
    await button(page, 'Preview').click();
    await page.getByText('This deletes 1 backup').waitFor();
    await page.getByText('It also releases the pins').waitFor();
    await button(page, 'Prune').click();
    await page.getByText(/^Freed /).waitFor();
    await open(page, '/vms/big/protection', 'Restore');
    await page.getByText('The copy gets the tags').waitFor();
    await page.getByRole('checkbox', { name: 'Start the VM', checked: false }).waitFor();
    await submit(page, 'Restore');
    await page.getByText('Restored big-restored').waitFor();
    await visit(page, '/vms');
    await page.reload();
    for (const name of ['big', 'big-restored']) await bell('vm', 'delete', name, '--delete-disks', '--yes');
  });

  step('two drained nodes are one entry, whose remedy resumes them', async () => {
    const home = (await rest<{ node: string }>(page, 'GET', `/vms/${vm}`)).node;
    const idle = ['node1', 'node2', 'node3'].filter((it) => it !== home);
    for (const node of idle) await bell('node', 'drain', node);
    await visit(page, '/');
    await page.getByText(`Each of the nodes ${idle.join(', ')} is in maintenance`).waitFor();
    await open(page, '/', 'Resume…', idle[0]);
    await submit(page, 'Resume');
    await page.getByText(`Node ${idle[1]} is in maintenance`).waitFor();
    await button(page, 'Resume…').click();
    await submit(page, 'Resume');
  });

  step('a host is updated after its plan, and the cluster is shut down and started', async () => {
    await open(page, '/cluster', 'Balance…');
    await page.getByRole('table', { name: 'Load' }).waitFor();
    await submit(page, 'Cancel');
    await button(page, 'Update hosts…').click();
    await field(page, 'node1').check();
    await field(page, 'Command').fill('nothing');
    await page.getByRole('table', { name: 'Plan' }).getByText('node1').waitFor();
    await submit(page, 'Begin');
    await status(page, 'Done').waitFor();
    await open(page, '/cluster', 'Shut down…');
    await field(page, 'Type all VMs to confirm').fill('all VMs');
    await submit(page, 'Shut down');
    await status(page, 'Done').waitFor();
    await open(page, `/vms/${vm}`, 'Start the cluster');
    await status(page, 'Running').waitFor();
  });
}

/** Removes the host of the leader, which has to hand over first. `page` shows the console of another node. */
export async function removeHost(page: Page, host: string): Promise<void> {
  await eventually(() => bell('node', 'drain', host));
  for (const member of [host, `controller ${host}`]) {
    await open(page, '/nodes', `Actions for ${member}`, 'Remove…');
    await field(page, `Type ${host} to confirm`).fill(host);
    await submit(page, 'Remove');
    await button(page, `Actions for ${member}`).waitFor({ state: 'detached' });
  }
}

export async function rotateCa(page: Page): Promise<void> {
  await open(page, '/cluster', 'Rotate…');
  await submit(page, 'Rotate');
  await button(page, 'Finish rotation…').click();
  await page.getByLabel('Shut out those').check();
  await submit(page, 'Finish');
  await page.getByText('None is under way').waitFor();
}
