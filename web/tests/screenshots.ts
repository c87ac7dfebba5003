// Writes a picture of every view, in light, in dark and on a phone, to the directory in the first argument, if any.

import { join } from 'node:path';
import type { Page } from 'playwright-core';
import { button, DESKTOP, PHONE, everyView, launch, logIn, newTab, SCHEMES, settled, visit } from './browser.ts';

const directory = process.argv[2] ?? '.build/screenshots';

const capture = async (page: Page, name: string) => {
  await settled(page);
  await page.mouse.move(0, 0);
  for (const colorScheme of SCHEMES) {
    await page.emulateMedia({ colorScheme });
    await page.screenshot({ path: join(directory, `${name}-${colorScheme}.png`), caret: 'initial' });
  }
  await page.setViewportSize(PHONE);
  await page.screenshot({ path: join(directory, `${name}-phone.png`), caret: 'initial' });
  await page.setViewportSize(DESKTOP);
};

const browser = await launch();
try {
  const gate = await newTab(browser, 1);
  await gate.goto('/');
  await capture(gate, 'login');

  const page = await logIn(browser, 1);
  for await (const path of everyView(page)) await capture(page, path.slice(1).replace(/\W/g, '-') || 'overview');
  for (const kind of ['failover', 'migrate']) {
    await visit(page, '/');
    await visit(page, `/tasks?kind=${kind}`);
    const task = page.locator('main tbody a').first();
    if ((await task.count()) === 0) continue;
    await task.click();
    await capture(page, kind);
  }
  for (const [path, label, name] of [
    ['/vms', 'Create VM', 'create-vm'],
    ['/nodes', 'What if…', 'what-if'],
  ] as const) {
    await visit(page, path);
    await button(page, label).click();
    await capture(page, name);
    await page.keyboard.press('Escape');
  }
} finally {
  await browser.close();
}
