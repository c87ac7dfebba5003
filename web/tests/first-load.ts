// Measures the first load. It needs only BELLWETHER_URLS and BELLWETHER_PASSWORD, and takes the user's name as its
// argument.

import { launch, logIn } from './browser.ts';
import { measureFirstLoads } from './measure.ts';

const browser = await launch();
try {
  await measureFirstLoads(browser, await logIn(browser, 1, process.argv[2]));
} finally {
  await browser.close();
}
