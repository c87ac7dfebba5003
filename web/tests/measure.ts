import type { Browser, Page } from 'playwright-core';
import { newTab } from './browser.ts';

export const FIRST_LOAD_BYTES_MAX = 100_000;

const RUNS = 7;
const VIEWS = [
  ['/', 'main .stats'],
  ['/vms', 'main tbody a'],
] as const;

/**
 * Prints how long the first views take to show their data, in a tab that has an empty cache. It takes the login of
 * `loggedIn`, and closes that tab. The bytes include the data.
 */
export async function measureFirstLoads(browser: Browser, loggedIn: Page) {
  const cookies = await loggedIn.context().cookies();
  await loggedIn.close();
  const results = [];
  for (const [path, data] of VIEWS) {
    const times = [];
    let bytes = 0;
    for (let run = 0; run < RUNS; run++) {
      const page = await newTab(browser, 1);
      await page.context().addCookies(cookies);
      await page.goto(path, { waitUntil: 'commit' });
      const isShown = (selector: string) =>
        !!document.querySelector(selector) && !document.querySelector('.loading') && performance.now();
      times.push(Number(await (await page.waitForFunction(isShown, data)).jsonValue()));
      bytes = await page.evaluate(() =>
        performance
          .getEntries()
          .reduce((sum, it) => sum + (it instanceof PerformanceResourceTiming ? it.transferSize : 0), 0),
      );
      await page.close();
    }
    const ms = times.sort((a, b) => a - b)[RUNS >> 1] ?? 0;
    console.log(`${path}: ${Math.round(ms)} ms (median of ${RUNS}), ${Math.round(bytes / 1000)} KB`);
    results.push({ path, ms, bytes });
  }
  return results;
}
