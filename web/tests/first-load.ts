// Measures how long the first view takes to show its data, in a tab that is logged in and has an empty cache.
// It needs only BELLWETHER_URLS and BELLWETHER_PASSWORD, and takes the user's name as its argument.

import { launch, logIn, newTab } from './browser.js';

const RUNS = 7;
const VIEWS = [
  ['/', 'main .stats'],
  ['/vms', 'main tbody a'],
] as const;

const browser = await launch();
try {
  const first = await logIn(browser, 1, process.argv[2]);
  const cookies = await first.context().cookies();
  await first.close();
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
    const median = times.sort((a, b) => a - b)[RUNS >> 1] ?? 0;
    console.log(`${path}: ${Math.round(median)} ms (median of ${RUNS}), ${Math.round(bytes / 1000)} KB`);
  }
} finally {
  await browser.close();
}
