// The steps of `console.test.ts` about forms: wrong fields, new VMs, choosing among many VMs, and the manual.

import assert from 'node:assert/strict';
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
import { bell } from './cluster.ts';

/** More than the picker offers at once. */
const MANY = 52;

interface Policy {
  all_vms: boolean;
  vms: string[];
  pools: string[];
  covered: string[];
}

async function policy(): Promise<Policy> {
  return JSON.parse(await bell('-o', 'json', 'backup', 'policy', 'show', 'wide')) as Policy;
}

/** Submits the dialog, and checks that the refusal marks and focuses only the field with this label, or this control. */
export async function refused(page: Page, action: string, path: string, label: string | Locator): Promise<void> {
  expectedRefusals.push(path);
  await button(dialog(page), action).click();
  const control = typeof label === 'string' ? field(dialog(page), label) : label;
  await control.and(page.locator('[aria-invalid=true]:focus')).waitFor();
  assert.equal(await page.locator('[aria-invalid]').count(), 1);
  assert.doesNotMatch(await dialog(page).getByRole('alert').innerText(), /openapi/i);
}

export function fillInForms(page: Page): void {
  step('a VM is created without an image, after the wrong fields were marked', async () => {
    await visit(page, '/vms');
    await button(page, 'Create VM').click();
    await field(page, 'Name').fill('blank');
    await field(page, 'Network').selectOption('');
    await field(page, 'Memory (GiB)').fill('100000');
    await field(page, 'Image').selectOption('');
    await field(page, 'vCPUs').fill('1');
    await field(page, 'Disk (GiB)').fill('1');
    await field(page, 'Tags').fill('no tag');
    await refused(page, 'Create', '/provision', 'Tags');
    await field(page, 'Tags').fill('tier=web\nprod');
    await page.locator('[aria-invalid]').waitFor({ state: 'detached' });
    await refused(page, 'Create', '/provision', 'Memory (GiB)');
    assert.deepEqual(await inaccessible(page), []);
    await field(page, 'Memory (GiB)').fill('0.25');
    await submit(page, 'Create');
    await status(page, 'Stopped').waitFor();
    const vm = await rest<{ tags: object; spec: { memory_mib: number; disks: object[] } }>(page, 'GET', '/vms/blank');
    assert.deepEqual([vm.tags, vm.spec.memory_mib, vm.spec.disks.length], [{ prod: '', tier: 'web' }, 256, 1]);
    await visit(page, '/vms');
    await page.getByRole('searchbox').fill('tag:prod bla');
    await page.getByText('1 VM', { exact: true }).waitFor();
  });

  step('a policy covers all VMs, or a pool and some of many VMs', async () => {
    await visit(page, '/backups/policies');
    await button(page, 'Add policy').click();
    await field(page, 'Name').fill('wide');
    await field(page, 'Schedule').selectOption('cron');
    await field(page, 'Expression').fill('often');
    await refused(page, 'Save', '/backup-policies/wide', 'Expression');
    await field(page, 'Expression').fill('@yearly');
    await submit(page, 'Save');
    await page.getByRole('cell', { name: /^All VMs/ }).waitFor();

    const names = Array.from({ length: MANY }, (_, index) => `lab-${index + 1}`);
    await bell('pool', 'create', 'lab');
    await bell('pool', 'add', 'lab', 'blank');
    const { volumes } = await rest<{ volumes: { path: string }[] }>(page, 'GET', '/volumes?kind=image');
    const spec = { vcpus: 1, memory_mib: 64, disks: [{ path: volumes[0]?.path, format: 'raw', read_only: true }] };
    for (const name of names) await rest(page, 'POST', '/vms', { spec: { ...spec, name } });
    assert((await policy()).covered.includes('lab-52'));

    await button(page, 'Actions for wide').click();
    await page.getByRole('menuitem', { name: 'Edit' }).click();
    await field(page, 'Covers').selectOption('some');
    await refused(page, 'Save', '/backup-policies/wide', 'VMs');
    const [search, offers] = [field(dialog(page), 'VMs'), page.getByRole('listbox').getByRole('option')];
    await search.fill('lab-');
    await page.getByText(`The first 50 of ${MANY}.`).waitFor();
    assert.deepEqual(
      await offers.evaluateAll((all) => all.map((it) => it.firstChild?.textContent)),
      names.slice(0, 50),
    );
    assert.deepEqual(await inaccessible(page), []);
    await search.press('Escape');
    assert(await search.evaluate((it: HTMLInputElement) => !it.checkValidity()), 'a search counts as a choice');
    await search.fill('lab-5');
    await page.getByRole('option', { name: 'Add all 4' }).click();
    await search.fill('lab 17');
    await page.locator('[role=listbox][aria-busy=false]').waitFor();
    await search.press('Enter');
    await search.fill('lab-2, lab-3');
    await button(page, 'Remove lab-50').click();
    await field(dialog(page), 'lab').check();
    assert.deepEqual(await unreadable(page), []);
    await submit(page, 'Save');
    const chosen = ['lab-17', 'lab-2', 'lab-3', 'lab-5', 'lab-51', 'lab-52'];
    const { all_vms, vms, pools, covered } = await policy();
    assert.deepEqual([all_vms, vms, pools, covered], [false, chosen, ['lab'], ['blank', ...chosen]]);

    await bell('backup', 'policy', 'delete', 'wide');
    await bell('vm', 'delete', ...names, '--yes');
    await bell('vm', 'delete', 'blank', '--delete-disks', '--yes');
    await bell('pool', 'delete', 'lab', '--yes');
  });

  step('an error about a tier of a recovery plan marks the field of that tier', async () => {
    const ofTier = (label: string, index: number) => field(dialog(page), label).nth(index);
    const marks = (label: string, index: number) => refused(page, 'Save', '/recovery-plans/all', ofTier(label, index));
    await visit(page, '/plans');
    await button(page, 'Create plan').first().click();
    await field(page, 'Name').fill('all');
    await button(page, 'Add tier').click();
    await ofTier('VMs', 0).fill('db,');
    await ofTier('VMs', 1).fill('app,');
    await ofTier('Name of the tier', 1).fill('a b');
    await marks('Name of the tier', 1);
    await ofTier('Name of the tier', 1).fill('front');
    await ofTier('Health gate', 1).fill('soon');
    await marks('Health gate', 1);
    await button(page, 'Start tier 2 earlier').click();
    await ofTier('Health gate', 0).and(page.locator('[aria-invalid=true]')).waitFor();
    await ofTier('Health gate', 0).fill('');
    await ofTier('Timeout (seconds)', 1).fill('999999');
    await marks('Timeout (seconds)', 1);
    await ofTier('Timeout (seconds)', 1).fill('');
    await marks('VMs', 0);
    await submit(page, 'Cancel');
  });

  step('the controller serves the manual, with its anchors and its style', async () => {
    const back = page.url();
    await page.goto('/manual/howto/console');
    const widths = await page.locator('img').evaluateAll((all: HTMLImageElement[]) => all.map((it) => it.naturalWidth));
    assert(widths.length > 0 && !widths.includes(0), 'an image is not served');
    await page.getByRole('navigation').getByRole('link', { name: 'Delegate VMs with pools' }).click();
    await page.getByRole('main').getByRole('link', { name: 'backup policies' }).first().click();
    await page.locator('h2#test-restores').waitFor();
    await page.waitForLoadState();
    assert.equal(await page.evaluate(() => getComputedStyle(document.body).display), 'grid');
    assert.deepEqual(await inaccessible(page), []);
    await page.goto(back);
    await page.getByRole('banner').waitFor();
  });
}
