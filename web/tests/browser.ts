import assert from 'node:assert/strict';
import { test } from 'node:test';
import axe from 'axe-core';
import { chromium, type Browser, type Locator, type Page } from 'playwright-core';
import { consoleUrl, EMULATED_BOOT, setting, TIMEOUT_MS } from './cluster.ts';

export const DESKTOP = { width: 1440, height: 900 };
export const PHONE = { width: 375, height: 800 };
export const SCHEMES = ['light', 'dark'] as const;

/** Chromium logs every request that fails, and the tests make requests fail on purpose. */
const FAILED_REQUEST =
  /^(Failed to load resource: (net::|.* status of (401|412|50[34]))|WebSocket connection to .* failed)/;

/** Paths of the API whose next refusal a test expects. */
export const expectedRefusals: string[] = [];

/** Script errors, violations of the content security policy, refused requests, and requests to other origins. */
export const problems: string[] = [];

export function launch(): Promise<Browser> {
  return chromium.launch({ executablePath: '/usr/bin/chromium', args: ['--no-proxy-server'] });
}

/** A tab with cookies of its own, which shows the console of a node. It may also visit the origin `provider`. */
export async function newTab(browser: Browser, node: number, provider?: string): Promise<Page> {
  const baseURL = consoleUrl(node);
  const page = await browser.newPage({
    baseURL,
    ignoreHTTPSErrors: true,
    viewport: DESKTOP,
    reducedMotion: 'reduce',
  });
  page.setDefaultTimeout(TIMEOUT_MS);
  page.on('pageerror', (error) => problems.push(`${page.url()}: ${error.stack}`));
  page.on('console', (message) => {
    const text = message.text();
    if (provider && message.location().url.startsWith(provider)) return;
    // An upload begins by asking for an earlier one.
    if (message.location().url.includes('/api/v1/uploads/') && text.includes('status of 404')) return;
    const expected = expectedRefusals.findIndex((path) => message.location().url.endsWith(path));
    if (expected >= 0 && /status of 4/.test(text)) return void expectedRefusals.splice(expected, 1);
    if (message.type() === 'error' && !FAILED_REQUEST.test(text)) problems.push(`${message.location().url}: ${text}`);
  });
  page.on('request', (request) => {
    if (![baseURL, provider].includes(new URL(request.url()).origin))
      problems.push(`outside request to ${request.url()}`);
  });
  await page.addInitScript(() => {
    addEventListener('securitypolicyviolation', (event) => console.error(`violation of ${event.violatedDirective}`));
  });
  return page;
}

export function button(within: Page | Locator, name: string): Locator {
  return within.getByRole('button', { name, exact: true });
}

export function field(within: Page | Locator, label: string): Locator {
  return within.getByLabel(label, { exact: true });
}

export async function submitLogin(page: Page, user: string, password: string): Promise<void> {
  await field(page, 'User').fill(user);
  await field(page, 'Password').fill(password);
  await button(page, 'Log in').click();
}

export async function logIn(browser: Browser, node: number, user = 'admin', password = setting('PASSWORD')) {
  const page = await newTab(browser, node);
  await page.goto('/');
  await submitLogin(page, user, password);
  await page.getByRole('banner').locator('.health.live').waitFor();
  return page;
}

/** Calls the REST API with the tab's session. */
export async function rest<T>(page: Page, method: string, path: string, data?: object): Promise<T> {
  const headers = { 'X-Bellwether-Csrf': '1', Origin: new URL(page.url()).origin };
  const response = await page.request.fetch(`/api/v1${path}`, { method, data, headers });
  assert(response.ok(), `${method} ${path}: ${await response.text()}`);
  return (await response.json()) as T;
}

/** Waits until nothing on the page is loading. */
export async function settled(page: Page): Promise<void> {
  await page.locator('body:has(main h1):not(:has(.loading))').waitFor();
}

/** Goes to a view without loading the page again. */
export async function visit(page: Page, path: string): Promise<void> {
  await page.evaluate((to) => {
    history.pushState(null, '', to);
    dispatchEvent(new PopStateEvent('popstate'));
  }, path);
  await settled(page);
}

function hrefs(page: Page, selector: string): Promise<string[]> {
  return page.locator(selector).evaluateAll((links) => links.map((link) => link.getAttribute('href') ?? ''));
}

/** Shows every view that the user can reach: the navigation, all tabs, and the first item of each list. */
export async function* everyView(page: Page): AsyncGenerator<string> {
  const paths = new Set(await hrefs(page, '.sidebar a'));
  for (const path of paths) {
    await visit(page, path);
    const section = `/${path.split('/')[1]}/`;
    const items = path.split('/').length > 2 ? [] : await hrefs(page, `main tbody a[href^="${section}"]`);
    for (const next of [...(await hrefs(page, 'main .tabs a')), ...items.slice(0, 1)]) paths.add(next);
    yield path;
  }
}

/** The serious and critical findings of axe-core in what the tab shows, in light and in dark. */
export async function inaccessible(page: Page): Promise<string[]> {
  if (!(await page.evaluate(() => 'axe' in window))) await page.evaluate(axe.source);
  const found = [];
  for (const colorScheme of SCHEMES.toReversed()) {
    await page.emulateMedia({ colorScheme });
    // The two differ only in their colours.
    const options: axe.RunOptions = colorScheme === 'dark' ? { runOnly: ['color-contrast', 'link-in-text-block'] } : {};
    const violations = await page.evaluate(
      async (given) => (await (window as unknown as { axe: typeof axe }).axe.run(given)).violations,
      { ...options, preload: false, resultTypes: ['violations'] } satisfies axe.RunOptions,
    );
    for (const { id, impact, nodes } of violations) {
      if (impact === 'serious' || impact === 'critical')
        found.push(`${page.url()} (${colorScheme}): ${id}: ${nodes[0]?.html}`);
    }
  }
  return found;
}

/** node:test awaits the tests itself. */
export function step(name: string, run: () => Promise<void>): void {
  void test(name, run);
}

export function stepOnRealKvm(name: string, run: () => Promise<void>): void {
  void test(name, { skip: EMULATED_BOOT ? 'needs a real KVM' : false }, run);
}

/** Submits the dialog that creates a VM. It has no field for a kernel, so the emulated KVM's is added on the way. */
export async function submitNewVm(page: Page): Promise<void> {
  if (EMULATED_BOOT) {
    await page.route(
      '**/api/v1/provision',
      (route) => {
        const request = route.request().postDataJSON() as { vm: { spec: object } };
        Object.assign(request.vm.spec, EMULATED_BOOT);
        return route.continue({ postData: request });
      },
      { times: 1 },
    );
  }
  await submit(page, 'Create');
}

export const status = (page: Page, text: string) => page.locator('.page-title').getByText(text, { exact: true });
export const dialog = (page: Page) => page.getByRole('dialog');

export async function submit(page: Page, action: string): Promise<void> {
  await button(dialog(page), action).click();
  try {
    await dialog(page).waitFor({ state: 'detached' });
  } catch (cause) {
    throw new Error(`the dialog stays open after ${action}: ${await dialog(page).innerText()}`, { cause });
  }
}

/** Lines with a backtick, and elements that reach beyond the screen of a phone. */
export async function unreadable(page: Page): Promise<string[]> {
  await page.setViewportSize(PHONE);
  const found = await page.evaluate(async () => {
    // Charts and terminals follow a new size in the next frames.
    for (let frame = 0; frame < 3; frame++) await new Promise(requestAnimationFrame);
    const all = [...document.querySelectorAll(':is(main, dialog) :not(.xterm *, svg *)')];
    const clipped = all.filter((it) => it.getBoundingClientRect().right > innerWidth + 1).slice(0, 1);
    return [
      ...clipped.map((it) => `${it.tagName}.${it.className}: ${it.textContent.slice(0, 80)}`),
      ...(document.body.innerText.match(/.*`.*/g) ?? []),
    ];
  });
  await page.setViewportSize(DESKTOP);
  return found.map((it) => `${page.url()}: ${it}`);
}
