// The steps of `console.test.ts` about use: the lists, the charts, and the forecast of a storage.

import assert from 'node:assert/strict';
import type { Locator, Page } from 'playwright-core';
import { button, DESKTOP, inaccessible, rest, status, step, unreadable, visit } from './browser.ts';
import { eventually } from './cluster.ts';

/** Waits until the cells of a row match, by the titles of their columns. */
async function shows(page: Page, table: string, name: string, cells: Record<string, RegExp>): Promise<void> {
  const row = page
    .getByRole('table', { name: table, exact: true })
    .getByRole('row')
    .filter({ has: page.getByRole('link', { name, exact: true }) });
  for (const [title, text] of Object.entries(cells))
    await row.locator(`[data-title="${title}"]`).filter({ hasText: text }).waitFor();
}

/** The list of VMs does not scroll sideways, although its reply is given long pools, addresses and tags. */
async function fitsLaptops(page: Page, vm: string): Promise<void> {
  const list = /\/api\/v1\/vms\?/;
  const addresses = ['2001:db8:85a3:8d3:1319:8a2e:370:7348', '192.168.100.200'];
  const tags = { environment: 'production', owner: 'the-team-of-the-web-shop', tier: 'database' };
  await page.route(list, async (route) => {
    const reply = (await (await route.fetch()).json()) as { vms: object[] };
    const vms = reply.vms.map((it) => ({ ...it, pool: 'customer-services-europe', addresses, tags }));
    await route.fulfill({ json: { ...reply, vms } });
  });
  await visit(page, '/vms');
  await shows(page, 'Virtual machines', vm, { Name: /2001:db8/, Pool: /customer/, Tags: /\+2/, Disk: /read/ });
  const table = page.getByRole('group', { name: 'Virtual machines', exact: true });
  for (const width of [1280, DESKTOP.width]) {
    await page.setViewportSize({ ...DESKTOP, width });
    const excess = await table.evaluate((it) => it.scrollWidth - it.clientWidth);
    assert(excess <= 0, `the list is ${excess} px too wide for a window of ${width} px`);
  }
  await page.unrouteAll({ behavior: 'wait' });
}

/** Whether a chart has pixels in the colour that its legend gives to a kind of mark. */
async function hasMark(chart: Locator, legend: Locator): Promise<boolean> {
  const colour = await legend.evaluate((it) => getComputedStyle(it, '::before').borderLeftColor);
  return chart.locator('canvas').evaluate((canvas: HTMLCanvasElement, wanted) => {
    const pixels = canvas.getContext('2d')?.getImageData(0, 0, canvas.width, canvas.height).data ?? [];
    for (let at = 0; at < pixels.length; at += 4)
      if (`rgb(${pixels.slice(at, at + 3).join(', ')})` === wanted) return true;
    return false;
  }, colour);
}

/** The VM is running, and has migrated and failed over. */
export function showLoad(page: Page, vm: string): void {
  step('lists show what VMs and nodes use, and a storage shows its growth', async () => {
    const { node } = await rest<{ node: string }>(page, 'GET', `/vms/${vm}`);
    const activity = { Disk: /B\/s read .*B\/s write/, Network: /B\/s in .*B\/s out/, Uptime: /\d (s|min|h|d)/ };
    await visit(page, '/vms');
    const used = { CPU: /\d % of 1 vCPU/, Memory: /MiB of 64 MiB/, Protection: /Ready failover/ };
    await shows(page, 'Virtual machines', vm, { ...used, ...activity });
    await visit(page, '/nodes');
    await shows(page, 'Nodes', node, { CPU: /\d %.* allocated/, Failover: /[1-9] of \d ready/, ...activity });
    await fitsLaptops(page, vm);
    await visit(page, '/storages/default');
    await page
      .locator('.stat', { hasText: 'Full in' })
      .getByText(/Grows by .* a day|Its used space does not grow/)
      .waitFor();
  });

  step('charts cover an hour, a day and a month, and mark migrations and failovers', async () => {
    await visit(page, `/vms/${vm}`);
    const load = page.getByRole('region', { name: 'Load' });
    const marks = load.getByRole('table', { name: 'Migrations and failovers' });
    for (const range of ['Month', 'Day', 'Hour']) {
      const asked = page.waitForResponse((it) => it.url().endsWith(`/history?range=${range.toLowerCase()}`));
      await button(load, range).click();
      assert((await asked).ok());
      await page
        .locator('[aria-label="Load"][aria-busy="false"]')
        .getByRole('button', { name: range, pressed: true })
        .waitFor();
      const chart = load.getByRole('img', { name: 'CPU over time' });
      await eventually(async () => assert(await hasMark(chart, marks.getByText('Failover').first()), range));
    }
    assert(await hasMark(load.getByRole('img', { name: 'Disk over time' }), marks.getByText('Migration').first()));
    assert.deepEqual([...(await inaccessible(page)), ...(await unreadable(page))], []);
    await marks
      .getByRole('row', { name: /^Failover/ })
      .getByRole('link', { name: /^#/ })
      .first()
      .click();
    await page.getByRole('heading', { level: 1, name: `Fail over ${vm}` }).waitFor();
    await status(page, 'Done').waitFor();
  });
}
