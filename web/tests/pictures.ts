// The pictures of docs/howto/console.md. With BELLWETHER_BLESS they replace those of the manual.

import { join } from 'node:path';
import type { Page } from 'playwright-core';
import { button, DESKTOP, field, settled, visit } from './browser.ts';
import { ask, option } from './daily.ts';

const DIRECTORY = process.env['BELLWETHER_BLESS'] ? '../docs/howto' : '.build/screenshots';
const SIZE = { width: 1280, height: 680 };

/** Needs the VMs of `many-vms.test.ts`. */
export async function takePictures(page: Page): Promise<void> {
  const take = async (name: string) => {
    await settled(page);
    await page.mouse.move(0, 0);
    await page.screenshot({ path: join(DIRECTORY, `console-${name}.png`), caret: 'initial' });
  };
  await page.setViewportSize(SIZE);

  await visit(page, '/vms');
  for (const name of ['db-1', 'db-2']) await field(page, `Select ${name}`).check();
  await take('vms');
  await button(page, 'Clear the selection').click();

  await visit(page, '/vms/db-1');
  await page.getByText('1 managed disk').waitFor();
  await page.getByText('Failover', { exact: true }).waitFor();
  await take('vm');

  await visit(page, '/cluster');
  await ask(page, 'vmotion db');
  await option(page, 'Migrate db-2… Action').waitFor();
  await take('search');
  await page.keyboard.press('Escape');
  await page.setViewportSize(DESKTOP);
}
