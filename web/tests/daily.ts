// The steps of `console.test.ts` about daily work: searching, acting on several VMs, and finding one's way.

import assert from 'node:assert/strict';
import { mkdir } from 'node:fs/promises';
import { dirname, join } from 'node:path';
import type { Page } from 'playwright-core';
import {
  button,
  dialog,
  field,
  inaccessible,
  logIn,
  problems,
  rest,
  step,
  submit,
  unreadable,
  visit,
} from './browser.ts';
import { bell, eventually, setting } from './cluster.ts';
import { refused } from './forms.ts';

const VMS = ['app-1', 'app-2', 'app-10'];

interface Vm {
  pool: string;
  tags: Record<string, string>;
  checkpoints: { name: string }[];
  last_backup_repository: string;
}

export const listed = (page: Page) => page.locator('main tbody a.strong').allTextContents();
export const toast = (page: Page, text: string) => page.locator('.toast').getByText(text, { exact: true });

export async function addRepository(page: Page, name: string): Promise<void> {
  const path = join(dirname(setting('CONTROL')), name);
  await mkdir(path);
  await rest(page, 'POST', '/repositories', { name, location: { path }, secrets: { key: '5a'.repeat(32) } });
}

export async function search(page: Page, text: string, expected: string[]): Promise<void> {
  await page.locator('main').getByRole('searchbox').fill(text);
  await eventually(async () => assert.deepEqual(await listed(page), expected));
}

/** Types into the palette, which it opens if necessary, and waits for its search of VMs. */
export async function ask(page: Page, text: string): Promise<void> {
  if ((await dialog(page).count()) === 0) await page.keyboard.press('Control+k');
  await dialog(page).getByRole('combobox').fill(text);
  await dialog(page).locator('[aria-busy=false]').waitFor({ state: 'attached' });
}

export const option = (page: Page, name: string) => page.getByRole('option', { name, exact: true });

/** Takes the refusals that a step has provoked out of `problems`. */
function expectRefusals(count: number, route: RegExp): void {
  const seen = problems.splice(0);
  problems.push(...seen.filter((it) => !route.test(it)));
  assert.equal(seen.length - problems.length, count);
}

function actOnSeveral(page: Page): void {
  const all = () => Promise.all(VMS.map((name) => rest<Vm>(page, 'GET', `/vms/${name}`)));

  step('several VMs are found by terms and tags, and are tagged, checkpointed and backed up', async () => {
    for (const name of VMS.toReversed()) await bell('vm', 'create', name, '--disk', 'size=1M', '--memory', '64M');
    await rest(page, 'PATCH', '/vms/app-2/profile', { set_tags: { old: '', env: 'prod' } });
    await addRepository(page, 'daily');
    await visit(page, '/vms');
    await search(page, 'app tag:env=prod', ['app-2']);
    await search(page, 'app', VMS);
    await field(page, 'Select all on this page').check();

    await button(page, 'Tag…').click();
    await field(page, 'Add tags').fill('no tag');
    await refused(page, 'Save', '/profile', 'Add tags');
    await field(page, 'Add tags').fill('tier=web');
    await field(page, 'old').check();
    assert.deepEqual(await inaccessible(page), []);
    await submit(page, 'Save');
    await toast(page, 'Tag: done for 3 VMs').waitFor();
    await button(page, 'Checkpoint…').click();
    await field(page, 'Name').fill('be fore');
    await refused(page, 'Take checkpoint', '/disk-checkpoints', 'Name');
    await field(page, 'Name').fill('before');
    await submit(page, 'Take checkpoint');
    await toast(page, 'Checkpoint: done for 3 VMs').waitFor();
    await button(page, 'Back up…').click();
    await field(page, 'Repository').selectOption('daily');
    await submit(page, 'Back up');
    await toast(page, 'Back up: done for 3 VMs').waitFor();

    const vms = await all();
    assert.deepEqual(
      vms.map((it) => it.tags),
      [{ tier: 'web' }, { env: 'prod', tier: 'web' }, { tier: 'web' }],
    );
    for (const { checkpoints, last_backup_repository } of vms)
      assert.deepEqual([checkpoints.map((it) => it.name), last_backup_repository], [['before'], 'daily']);
  });

  step('an action that fails for some VMs says why for each, and is not done', async () => {
    await rest(page, 'PUT', '/pools/small', { quota: { vms: 1 } });
    await button(page, 'Set pool…').click();
    await field(dialog(page), 'Pool').selectOption('small');
    await button(dialog(page), 'Save').click();
    await dialog(page).getByText('Not done for 2 of 3 VMs').waitFor();
    const vms = await all();
    assert.deepEqual(
      await dialog(page).locator('tbody .strong').allTextContents(),
      VMS.filter((_, at) => !vms[at]?.pool),
    );
    assert.equal(await dialog(page).getByText('“Access › Pools › small › Edit”').count(), 2);
    assert.deepEqual(await unreadable(page), []);
    await submit(page, 'Close');
    await page
      .getByRole('region', { name: 'Task panel' })
      .locator('li', { hasText: 'Set pool: 3 VMs' })
      .getByText('Failed')
      .waitFor();
    assert.equal(await toast(page, 'Set pool: done for 3 VMs').count(), 0);
    expectRefusals(2, /\/pool: /);
  });
}

function findTheWay(page: Page, running: string): void {
  step("the palette finds things and actions, also by other products' words", async () => {
    for (const [text, found] of [
      ['datastore', 'default Storage'],
      ['esxi 2', 'node2 Node'],
      ['dail', 'daily Repository'],
      ['app-10-', 'app-10-0 Disk'],
      [`vmotion ${running}`, `Migrate ${running}… Action`],
      ['maintenance mode node3', 'Drain node3… Action'],
      ['drs', 'Balance the load… Action'],
    ] as const) {
      await ask(page, text);
      await option(page, found).waitFor();
    }
    // Enter waits for the results.
    await dialog(page).getByRole('combobox').fill('snapshot app-1');
    await page.keyboard.press('Enter');
    await page.getByRole('dialog', { name: 'Checkpoint app-1', exact: true }).waitFor();
    await submit(page, 'Cancel');
    await ask(page, 'new vswitch');
    await page.keyboard.press('Enter');
    await page.getByRole('dialog', { name: 'Create a network' }).waitFor();
    await submit(page, 'Cancel');
  });

  step("the palette offers a pool's viewer only what is in the pool, and no action", async () => {
    const user = { name: 'visitor', password: 'a password for tests', role: 'viewer', pool: 'small' };
    await rest(page, 'POST', '/users', user);
    const tab = await logIn(page.context().browser() ?? assert.fail(), 1, user.name, user.password);
    await ask(tab, 'app');
    assert.equal(await tab.getByRole('option', { name: 'VM, stopped' }).count(), 1);
    for (const text of ['host', 'start app', 'create']) {
      await ask(tab, text);
      assert.deepEqual(await tab.getByRole('option').allTextContents(), [], text);
    }
    await tab.close();
  });

  step("a VM's summary leads with its hardware, and links to the manual", async () => {
    await visit(page, '/vms/app-1');
    await page.getByRole('table', { name: 'Disks' }).getByText('1 MiB').waitFor();
    assert.deepEqual((await page.locator('main h2').allTextContents()).slice(0, 2), ['Disks', 'NICs']);
    assert.doesNotMatch(await page.locator('main').innerText(), /epoch|fence proof/i);
    await page.locator('summary', { hasText: 'Details' }).click();
    await page.getByText('Epoch', { exact: true }).waitFor();

    const link = await page.getByRole('link', { name: 'Manual', exact: true }).getAttribute('href');
    assert.match(await (await page.request.get(link ?? '')).text(), /<h1[^>]*>Create and manage VMs/);
    await visit(page, '/vms');
    for (const name of VMS) await bell('vm', 'delete', name, '--delete-disks', '--yes');
    await bell('backup', 'repo', 'remove', 'daily');
    await page.reload();
  });
}

/** `running` is a VM that runs. */
export function doDailyWork(page: Page, running: string): void {
  actOnSeveral(page);
  findTheWay(page, running);
}
