// The tests share one cluster and one VM, and run in order.

import assert from 'node:assert/strict';
import { createHmac } from 'node:crypto';
import { after, afterEach } from 'node:test';
import { gzipSync } from 'node:zlib';
import type { Page, Request } from 'playwright-core';
import { administer, removeHost, rotateCa } from './administration.ts';
import {
  button,
  dialog,
  everyView,
  field,
  inaccessible,
  launch,
  logIn,
  newTab,
  problems,
  rest,
  unreadable,
  settled,
  status,
  step,
  stepOnRealKvm,
  submit,
  submitLogin,
  submitNewVm,
  visit,
} from './browser.ts';
import { bell, consoleUrl, control, EMULATED_BOOT, eventually, NODES, setting, withProvider } from './cluster.ts';
import { doDailyWork, option } from './daily.ts';
import { fillInForms } from './forms.ts';
import { importFromProxmox, importWarm } from './import.ts';
import { showsLostHost, showsLostLeader } from './incidents.ts';
import { showLoad } from './load.ts';
import { addLuns } from './luns.ts';
import { FIRST_LOAD_BYTES_MAX } from './measure.ts';

const VM = 'browser-1';
const MARKUP = '<img src=x onerror=alert(1)><b>bold</b>';
const PASSWORD = 'a password for tests';

const browser = await launch();
const admin = await newTab(browser, 1);
after(() => browser.close());
afterEach(() => assert.deepEqual(problems.splice(0), []));

const numberOf = (name: string) => Number(name.slice(4));
const heading = (page: Page, name: string) => page.getByRole('heading', { level: 1, name, exact: true });
const others = (node: number) => NODES.filter((it) => it !== node) as [number, number];

async function vmNode(page: Page): Promise<number> {
  return numberOf((await rest<{ node: string }>(page, 'GET', `/vms/${VM}`)).node);
}

async function openFromMenu(page: Page, vm: string, item: string): Promise<void> {
  await visit(page, `/vms/${vm}`);
  await heading(page, vm).waitFor();
  await button(page, 'More').click();
  await page.getByRole('menuitem', { name: item }).click();
}

/** Types a command that the test guest answers with its own text, and waits for that answer. */
async function talkToGuest(page: Page, rate: number): Promise<void> {
  await eventually(async () => {
    await page.locator('.xterm').click();
    await page.keyboard.type(`rate verify_mib_s=${rate}\n`);
    await page.locator('.xterm-rows').getByText(`rate verify_mib_s=${rate}`).first().waitFor({ timeout: 3000 });
  });
}

/** Waits until the image `ECHO` has drawn this text, with eight pixels of the top row for each character. */
async function screenShows(page: Page, text: string): Promise<void> {
  await eventually(async () => {
    const bits = await page.getByRole('application').evaluate((canvas: HTMLCanvasElement) => {
      const row = canvas.getContext('2d')?.getImageData(0, 0, canvas.width, 1).data ?? [];
      return Array.from({ length: 320 }, (_, x) => (row[(4 * x * canvas.width) / 320] ? 1 : 0)).join('');
    });
    const codes = bits.match(/.{8}/g)?.map((byte) => parseInt(byte, 2)) ?? [];
    assert.equal(String.fromCharCode(...codes.filter(Boolean)), text);
  });
}

/** Waits until all controllers answer, and returns the leader's node. */
function healthy(page: Page): Promise<number> {
  type Controller = { leader: boolean; silent: boolean; member: { name: string } };
  return eventually(async () => {
    const { controllers } = await rest<{ controllers: Controller[] }>(page, 'GET', '/cluster');
    assert(!controllers.some((it) => it.silent), 'a controller is unreachable');
    for (const node of NODES) assert((await page.request.get(`${consoleUrl(node)}/readyz`)).ok());
    return numberOf(controllers.find((it) => it.leader)?.member.name ?? assert.fail('no leader'));
  });
}

/** The code of RFC 6238 for a time step. */
function totp(secret: string, step: number): string {
  const bits = [...secret].map((it) => 'ABCDEFGHIJKLMNOPQRSTUVWXYZ234567'.indexOf(it).toString(2).padStart(5, '0'));
  const key = Buffer.from(
    bits
      .join('')
      .match(/.{8}/g)
      ?.map((byte) => parseInt(byte, 2)) ?? [],
  );
  const mac = createHmac('sha1', key).update(step.toString(16).padStart(16, '0'), 'hex').digest();
  return String((mac.readUInt32BE(mac.readUInt8(19) & 15) & 0x7fffffff) % 1e6).padStart(6, '0');
}

step('a login refuses a wrong password, and the first load is small', async () => {
  const files: Request[] = [];
  admin.on('requestfinished', (request) => request.resourceType() !== 'fetch' && files.push(request));
  await admin.goto('/');
  await submitLogin(admin, 'admin', 'not the password');
  await admin.getByRole('alert').waitFor();
  assert.deepEqual(await inaccessible(admin), []);
  await submitLogin(admin, 'admin', setting('PASSWORD'));
  await admin.getByText('Ready to fail over').waitFor();

  await admin.getByRole('link', { name: 'Create the recovery key' }).waitFor();
  const sizes = await Promise.all(files.map((request) => request.sizes()));
  const total = sizes.reduce((sum, size) => sum + size.responseBodySize, 0);
  assert(total > 10_000 && total <= FIRST_LOAD_BYTES_MAX, `the first load has ${total} bytes`);
  assert.equal(await admin.evaluate(() => document.cookie), '');
});

step('a VM is created from an image, and markup in its description stays text', async () => {
  await button(admin, 'Create VM').click();
  await field(admin, 'Name').fill(VM);
  await field(admin, 'Image').selectOption(setting('IMAGE'));
  await field(admin, 'vCPUs').fill('1');
  await field(admin, 'Memory (GiB)').fill('0.0625');
  await field(admin, 'Network').selectOption('');
  await field(admin, 'Description').fill(MARKUP);
  assert.deepEqual(await inaccessible(admin), []);
  await submitNewVm(admin);

  await heading(admin, VM).waitFor();
  await status(admin, 'Running').waitFor();
  await admin.getByText(MARKUP, { exact: true }).waitFor();
  assert.equal(await admin.locator('main img, main b').count(), 0);
});

step('the terminal takes input, and follows a migration that showed its plan first', async () => {
  await visit(admin, `/vms/${VM}/console`);
  await talkToGuest(admin, 1);

  const [to] = others(await vmNode(admin));
  await button(admin, 'Migrate…').click();
  await field(admin, 'Destination').selectOption(`node${to}`);
  await dialog(admin)
    .locator('.route', { hasText: `node${to}` })
    .waitFor();
  await dialog(admin).getByText('Predicted downtime').waitFor();
  assert.deepEqual(await inaccessible(admin), []);
  await submit(admin, 'Migrate');
  await admin.getByText(`Connected on node${to}`).waitFor();
  await talkToGuest(admin, 2);

  await admin
    .getByRole('region', { name: 'Task panel' })
    .getByRole('link', { name: `Migrate ${VM}` })
    .click();
  await status(admin, 'Done').waitFor();
  await admin.getByText('Where the downtime went').waitFor();
});

stepOnRealKvm('the screen shows the guest, takes keys, and lets the keyboard out again', async () => {
  await visit(admin, '/vms');
  await button(admin, 'Create VM').click();
  await field(admin, 'Name').fill('pc');
  await field(admin, 'Image').selectOption(setting('ECHO'));
  await field(admin, 'vCPUs').fill('1');
  await field(admin, 'Memory (GiB)').fill('0.0625');
  await field(admin, 'Network').selectOption('');
  await field(admin, 'Display').selectOption('vga');
  await submit(admin, 'Create');
  await admin.getByRole('link', { name: 'Screen', exact: true }).click();
  await screenShows(admin, '>');
  await admin.getByRole('application').click();
  await admin.keyboard.type('a/');
  await admin.keyboard.press('Shift+KeyB');
  await screenShows(admin, '>a/B');
  await admin.keyboard.press('Control+]');
  assert(await field(admin, 'Size').evaluate((it) => it === document.activeElement));
  assert.deepEqual(await inaccessible(admin), []);

  await bell('vm', 'migrate', 'pc');
  await admin.getByRole('application').press('c');
  await screenShows(admin, '>a/Bc');
  await button(admin, 'Send keys').click();
  await admin.getByRole('menuitem', { name: 'Ctrl+Alt+Del' }).click();
  await screenShows(admin, '>');

  await admin.getByRole('link', { name: 'Hardware', exact: true }).click();
  await button(admin, 'Edit machine').click();
  await field(admin, 'Boot order').selectOption('cdrom, disk');
  await submit(admin, 'Save');
  await admin.getByText('These changes take effect after its next stop').waitFor();
  await visit(admin, '/vms');
  await bell('vm', 'stop', 'pc', '--yes');
  await bell('vm', 'delete', 'pc', '--delete-disks', '--yes');
});

step('a stopped VM gets another machine type, room to grow and a monitor', async () => {
  await bell('vm', 'create', 'old', '--disk', 'size=4M', '--memory', '64M');
  await visit(admin, '/vms/old');
  await button(admin, 'Monitor…').click();
  await field(admin, 'Command').fill(MARKUP);
  assert.deepEqual(await inaccessible(admin), []);
  await submit(admin, 'Save');
  await admin.locator('main .mono').getByText(MARKUP, { exact: true }).waitFor();

  await admin.getByRole('link', { name: 'Hardware', exact: true }).click();
  await button(admin, 'Edit machine').click();
  await field(admin, 'Type').selectOption('pc-1.2');
  await field(admin, 'Display').selectOption('vga');
  await submit(admin, 'Save');
  await admin.locator('main').getByText('VGA', { exact: true }).waitFor();
  await button(admin, 'Edit').click();
  await field(admin, 'Maximum vCPUs').fill('4');
  await submit(admin, 'Save');
  assert.equal((await rest<{ spec: { max_vcpus: number } }>(admin, 'GET', '/vms/old')).spec.max_vcpus, 4);
  await visit(admin, '/vms');
  await bell('vm', 'delete', 'old', '--delete-disks', '--yes');
});

step('fault tolerance is turned on for a stopped VM', async () => {
  await bell('vm', 'create', 'steady', '--disk', 'size=4M', '--memory', '64M');
  await visit(admin, '/vms/steady');
  await button(admin, 'Fault tolerance…').click();
  await field(admin, 'Standby').selectOption('drop');
  assert.deepEqual(await inaccessible(admin), []);
  await submit(admin, 'Save');
  await admin.locator('main').getByText('the VM is not running').waitFor();
  assert.equal((await rest<{ fault_tolerance: string }>(admin, 'GET', '/vms/steady')).fault_tolerance, 'drop');
  await visit(admin, '/vms');
  await bell('vm', 'delete', 'steady', '--delete-disks', '--yes');
});

step('views update live, and an edit does not overwrite a change that its user has not seen', async () => {
  await visit(admin, `/vms/${VM}`);
  await button(admin, 'Edit').click();
  await field(admin, 'Tags').fill('tier=web');
  await bell('vm', 'set', VM, '--description', 'Changed meanwhile');
  await admin.locator('main').getByText('Changed meanwhile').waitFor();
  await button(dialog(admin), 'Save').click();
  await dialog(admin).getByText('This has changed since you opened it').waitFor();
  await button(dialog(admin), 'Cancel').click();

  await button(admin, 'Edit').click();
  await field(admin, 'Tags').fill('tier=web');
  await submit(admin, 'Save');
  await admin.getByRole('link', { name: 'tier=web' }).waitFor();
});

step('the keyboard searches and navigates, and the address keeps the search', async () => {
  await visit(admin, '/vms');
  await admin.keyboard.press('/');
  await admin.keyboard.type('no-such-vm');
  await admin.getByText('No VM matches').waitFor();
  await admin.reload();
  await admin.getByText('No VM matches').waitFor();

  await admin.keyboard.press('Control+k');
  await dialog(admin).getByRole('combobox').fill(VM);
  await option(admin, `${VM} VM, running`).waitFor();
  assert.deepEqual(await inaccessible(admin), []);
  await admin.keyboard.press('Enter');
  await heading(admin, VM).waitFor();
});

step('a drain shows its forecast before anything happens', async () => {
  const node = await vmNode(admin);
  await visit(admin, `/nodes/node${node}`);
  await button(admin, 'Drain…').click();
  await admin.getByRole('table', { name: 'Predicted moves' }).getByText(VM, { exact: true }).waitFor();
  assert.deepEqual(await inaccessible(admin), []);
  await submit(admin, 'Cancel');
  assert.equal(await vmNode(admin), node);
  await status(admin, 'Online').waitFor();
});

step('a resumed node gets its drained VM back', async () => {
  const node = await vmNode(admin);
  await bell('node', 'drain', `node${node}`);
  await visit(admin, `/nodes/node${node}`);
  await status(admin, 'Maintenance').waitFor();
  await button(admin, 'Resume…').click();
  await dialog(admin).getByLabel('Return the VMs').check();
  await submit(admin, 'Resume');
  await eventually(async () => assert.equal(await vmNode(admin), node));
});

step('a migration is cancelled from the page of its task', async () => {
  const node = await vmNode(admin);
  await bell('cluster', 'set', '--pre-copy-mib-s', '1');
  const task = await eventually(() => bell('vm', 'migrate', VM, '--no-wait'));
  await visit(admin, `/tasks/${task.trim()}`);
  await button(admin, 'Cancel task…').click();
  await submit(admin, 'Cancel task');
  await status(admin, 'Cancelled').waitFor();
  assert.equal(await vmNode(admin), node);
  await bell('cluster', 'set', '--pre-copy-mib-s', '0');
});

step('a clone starts although its page was closed, and shows in the task list', async () => {
  const page = await logIn(browser, 1);
  const boot = EMULATED_BOOT ? ['--kernel', EMULATED_BOOT.kernel, '--cmdline', EMULATED_BOOT.cmdline] : [];
  await bell('vm', 'create', 'original', '--image', setting('IMAGE'), '--memory', '64M', ...boot);
  await openFromMenu(page, 'original', 'Clone…');
  await dialog(page).getByLabel('Start it when it is ready').check();
  const request = page.waitForRequest('**/clone');
  await submit(page, 'Clone');
  // A small disk may be copied before the page has closed.
  assert.deepEqual((await request).postDataJSON(), { name: 'original-copy', start: true, keep_running: true });
  await page.close();

  await visit(admin, '/tasks?operation=clone');
  await admin.locator('main').getByRole('link', { name: 'Clone of VM original as original-copy' }).click();
  await status(admin, 'Done').waitFor();
  await admin.getByText('Clone a VM', { exact: true }).waitFor();
  await visit(admin, '/vms/original-copy');
  await status(admin, 'Running').waitFor();
});

step('a reset is one task', async () => {
  await openFromMenu(admin, 'original-copy', 'Reset…');
  await submit(admin, 'Reset');
  await visit(admin, '/tasks?operation=reboot');
  await admin.locator('main').getByRole('link', { name: 'Reset of VM original-copy' }).click();
  await status(admin, 'Done').waitFor();
  await bell('vm', 'stop', 'original-copy', '--yes');
  await bell('vm', 'delete', 'original-copy', '--delete-disks', '--yes');
});

step('a VM is exported, imported from the download, and deleted with its disks', async () => {
  await openFromMenu(admin, 'original', 'Export…');
  await submit(admin, 'Export');
  await admin.locator('.toast').getByRole('link', { name: 'Download' }).waitFor();
  await visit(admin, '/storages');
  const table = admin.getByRole('table', { name: 'Exports' });
  await table.locator('time', { hasText: /^in (23 h|1 d)$/ }).waitFor();
  const link = table.getByRole('link', { name: 'Download' });
  const buffer = await (await admin.request.get((await link.getAttribute('href')) ?? '')).body();
  await button(admin.locator('.toast', { hasText: 'The OVA of original' }), 'Dismiss').click();

  await visit(admin, '/vms');
  await button(admin, 'Import VM').click();
  await admin.getByRole('menuitem', { name: 'From an OVA…' }).click();
  await field(admin, 'File').setInputFiles({ name: 'imported.ova', mimeType: 'application/x-tar', buffer });
  assert.deepEqual(await inaccessible(admin), []);
  await submit(admin, 'Import');
  await heading(admin, 'imported').waitFor();

  // The page of a deleted VM could ask for it once more.
  await visit(admin, '/vms');
  for (const name of ['imported', 'original']) await field(admin, `Select ${name}`).check();
  await button(admin, 'Delete…').click();
  await dialog(admin).getByLabel('Also delete').check();
  await field(admin, 'Type 2 VMs to confirm').fill('2 VMs');
  await submit(admin, 'Delete');
  await admin.getByText('Delete: done for 2 VMs').waitFor();
  assert.doesNotMatch(await bell('disk', 'list'), /imported-|original-/);
});

importFromProxmox(admin);
importWarm(admin);

step('a node converts an uploaded image, and refuses a URL on its loopback address', async () => {
  await visit(admin, '/images');
  await button(admin, 'Import image').click();
  const buffer = gzipSync(Buffer.alloc(1 << 20, 7));
  await field(admin, 'File').setInputFiles({ name: 'packed.raw.gz', mimeType: 'application/gzip', buffer });
  await submit(admin, 'Import');
  await admin.getByText('Image packed is ready').waitFor();
  const { volumes } = await rest<{ volumes: { name: string; bytes: number }[] }>(admin, 'GET', '/volumes?kind=image');
  assert.equal(volumes.find((it) => it.name === 'packed')?.bytes, 1 << 20);

  await button(admin, 'Import image').click();
  await field(admin, 'Source').selectOption('url');
  await field(admin, 'URL').fill(`${consoleUrl(1)}/icon.svg`);
  await field(admin, 'Name').fill('fetched');
  await submit(admin, 'Import');
  const refusal = admin.locator('.toast', { hasText: 'download_allow' });
  await button(refusal, 'Dismiss').click();
});

step('a banner shows for as long as HA is off', async () => {
  const banner = admin.getByRole('region', { name: 'Failover', exact: true });
  await bell('cluster', 'ha', 'off', '--for', '1h', '--vm', VM);
  await banner.getByText('HA is off for 1 VM').waitFor();
  await visit(admin, '/cluster');
  await button(admin, 'Turn HA off…').click();
  await submit(admin, 'Turn off');
  await banner.getByText('HA is off', { exact: true }).waitFor();
  assert.deepEqual(await inaccessible(admin), []);
  await button(banner, 'Turn HA on').click();
  await banner.getByText('HA is off for 1 VM').waitFor();
  await button(banner, 'Turn HA on').click();
  await banner.waitFor({ state: 'detached' });
});

addLuns(browser);
administer(admin, VM);
fillInForms(admin);
doDailyWork(admin, VM);

step('a viewer sees no forbidden action', async () => {
  await rest(admin, 'POST', '/users', { name: 'watcher', password: PASSWORD, role: 'viewer' });
  const page = await logIn(browser, 1, 'watcher', PASSWORD);
  const forbidden =
    /^(Create|Add|Edit|Delete|Remove|Migrate|Shut down|Power off|Drain|Take|Import|Export|Reboot|Reset|Validate|Set |Console|Access|Audit)/;
  for await (const path of everyView(page)) {
    if (path.startsWith('/account')) continue;
    const offered = await page.locator('main button:not(th > *), .tabs a, .sidebar a').allTextContents();
    assert.deepEqual(
      offered.filter((text) => forbidden.test(text)),
      [],
      path,
    );
  }
  await visit(page, '/access');
  await heading(page, 'Not found').waitFor();
  await page.close();
});

step('a user of a pool sees only its VMs, and no nodes', async () => {
  await rest(admin, 'PUT', '/pools/team', { images: [setting('IMAGE')] });
  await rest(admin, 'POST', '/users', { name: 'tenant', password: PASSWORD, role: 'operator', pool: 'team' });
  const page = await logIn(browser, 1, 'tenant', PASSWORD);
  await visit(page, '/vms');
  await page.getByText('No VMs yet').waitFor();
  await rest(admin, 'PUT', `/vms/${VM}/pool`, { pool: 'team' });
  await page.getByRole('link', { name: VM, exact: true }).waitFor();
  // A view that asks for what this user may not see is refused, which counts as a problem.
  for await (const path of everyView(page)) assert.equal(await page.locator('a[href^="/nodes"]').count(), 0, path);
  await page.close();
});

step('a user with a second factor is asked for its code, and can log out', async () => {
  await rest(admin, 'POST', '/users', { name: 'careful', password: PASSWORD, role: 'viewer' });
  const page = await logIn(browser, 1, 'careful', PASSWORD);
  const { secret } = await rest<{ secret: string }>(page, 'POST', '/session/totp', { password: PASSWORD });
  const now = Math.floor(Date.now() / 30_000);
  await rest(page, 'POST', '/session/totp/confirm', { code: totp(secret, now) });
  await button(page, 'Log out').click();
  await submitLogin(page, 'careful', PASSWORD);
  // A code works only once.
  await field(page, 'Code').fill(totp(secret, now + 1));
  await button(page, 'Log in').click();
  await heading(page, 'Overview').waitFor();
  await page.close();
});

step('a login at an OpenID Connect provider returns to the view that was wanted', () =>
  withProvider(`${consoleUrl(1)}/oidc/callback`, async (issuer) => {
    await rest(admin, 'PUT', '/directories/sso', {
      oidc: { issuer, client_id: 'bellwether', client_secret: 'client-secret' },
    });
    await rest(admin, 'POST', '/grants', { group: 'operators@sso', role: 'operator' });
    const page = await newTab(browser, 1, issuer);
    await page.goto(`/vms/${VM}`);
    await button(page, 'Continue with sso').click();
    await page.locator('[name=login]').fill('olga');
    await page.locator('[name=password]').fill('sso-password');
    await button(page, 'Sign in').click();
    await heading(page, VM).waitFor();
    await page.getByRole('link', { name: 'olga@sso' }).waitFor();
    await page.close();
  }),
);

step('no view has a serious accessibility violation, in light or dark, or is clipped on a phone', async () => {
  const found = [];
  const seen = [];
  for await (const path of everyView(admin)) {
    seen.push(path);
    found.push(...(await inaccessible(admin)), ...(await unreadable(admin)));
  }
  assert.deepEqual(found, []);
  for (const path of [`/vms/${VM}/console`, '/nodes/node1/vms', '/audit', '/account'])
    assert(seen.includes(path), path);
});

let loss = { host: '', incident: '' };

step('the loss of a node is shown, with the failover and its timeline', async () => {
  const lost = await vmNode(admin);
  const page = await logIn(browser, others(lost)[0]);
  await visit(page, `/vms/${VM}/console`);
  await talkToGuest(page, 3);
  await control('power-off', lost);
  await page.getByText(new RegExp(`Connected on node[${others(lost).join('')}]`)).waitFor();
  await talkToGuest(page, 4);

  await visit(page, '/tasks?kind=failover');
  await page
    .locator('main')
    .getByRole('link', { name: `Fail over ${VM}` })
    .click();
  await status(page, 'Done').waitFor();
  await page.getByText(/with .* of detection/).waitFor();
  await page.locator('.timeline li:has(.tone-ok)').getByText('proof:').first().waitFor();
  assert.deepEqual(await inaccessible(page), []);
  loss = { host: `node${lost}`, incident: await showsLostHost(page, `node${lost}`, VM) };
  await control('power-on', lost);
  await healthy(page);
  await page.close();
});

step('a session outlasts the leader, and a tab on the leader names the other controllers', async () => {
  const leader = await healthy(admin);
  const [follower] = others(leader);
  const [onLeader, page] = [await logIn(browser, leader), await logIn(browser, follower)];
  await visit(page, `/vms/${VM}`);
  await showsLostLeader(page, { ...loss, leader: `node${leader}`, vm: VM }, () => control('kill-controller', leader));
  await visit(page, `/vms/${VM}`);

  const banner = onLeader.getByRole('region', { name: 'Connection' });
  await banner.getByText('This controller is unreachable').waitFor();
  await banner.getByRole('link', { name: new URL(consoleUrl(follower)).host }).waitFor();
  await eventually(() => bell('vm', 'set', VM, '--description', 'Under a new leader'));
  await page.getByText('Under a new leader').waitFor();
  // Until its node reports to the new leader, the VM is unknown. An edit that begins then is refused as outdated.
  await status(page, 'Running').waitFor();
  await button(page, 'Edit').click();
  await field(page, 'Description').fill('Edited in the same session');
  await submit(page, 'Save');

  await control('start-controller', leader);
  await banner.waitFor({ state: 'detached' });
  await healthy(page);
  await Promise.all([onLeader.close(), page.close()]);
});

showLoad(admin, VM);

step('the console says when there is no quorum, keeps its data, and recovers', async () => {
  await visit(admin, '/vms');
  const row = admin.getByRole('link', { name: VM, exact: true });
  await row.waitFor();
  for (const node of others(1)) await control('kill-controller', node);
  const notice = admin.getByText('The cluster has no quorum', { exact: true });
  await notice.waitFor();
  assert(await row.isVisible());
  assert.deepEqual(await inaccessible(admin), []);

  await admin.reload();
  await notice.waitFor();
  for (const node of others(1)) await control('start-controller', node);
  await row.waitFor();
  await settled(admin);
  assert.equal(await notice.count(), 0);
});

step('the host of the leader is removed, and the CA is rotated', async () => {
  const leader = await healthy(admin);
  await admin.close();
  const page = await logIn(browser, others(leader)[0]);
  await removeHost(page, `node${leader}`);
  await rotateCa(page);
});
