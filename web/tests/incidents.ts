// What the pages say when a host dies, and when the leader does.

import assert from 'node:assert/strict';
import type { Page } from 'playwright-core';
import { button, everyView, inaccessible, rest, status, unreadable, visit } from './browser.ts';
import { eventually } from './cluster.ts';

const banner = (page: Page) => page.getByRole('region', { name: 'Incidents' });
const health = (page: Page) => page.getByRole('banner').locator('.health');

async function screenshot(page: Page, name: string): Promise<void> {
  await page.screenshot({ path: `.build/screenshots/${name}.png` });
}

/** Checks the pages while `host` is off and its VM runs elsewhere. Returns the path of the incident. */
export async function showsLostHost(page: Page, host: string, vm: string): Promise<string> {
  const title = new RegExp(`^${host} is down since \\d\\d:\\d\\d`);
  const story = /runs? again on node\d.*, after \d+ s\. .*Until it returns, another failure would end the quorum\./;
  await visit(page, '/vms');
  await banner(page).getByText(title).waitFor();
  await banner(page).getByText(story).waitFor();
  await health(page).getByText(`${host} is down`).waitFor();
  await screenshot(page, 'lost-host-vms');

  await visit(page, '/');
  await page.getByRole('heading', { name: `${host} is down` }).waitFor();
  const entry = page.locator('.incident', { hasText: title });
  const prediction = /would not fail over/;
  await entry.getByText(prediction).first().waitFor({ state: 'attached' });
  const shown = await page.locator('main .card', { has: entry }).innerText();
  assert.doesNotMatch(shown, /fail over|is unreachable|does not answer|cannot tolerate/);
  await screenshot(page, 'lost-host-overview');
  await entry.getByText(/\d+ consequences/).click();
  await entry.getByText(prediction).first().waitFor();
  assert.equal(await page.getByRole('button', { name: /Confirm down|Remove/ }).count(), 0);
  await screenshot(page, 'lost-host-consequences');
  assert.deepEqual([...(await inaccessible(page)), ...(await unreadable(page))], []);

  await entry.getByRole('link', { name: 'Timeline' }).click();
  await status(page, 'Open').waitFor();
  await showsTimeline(page, host, vm);
  await screenshot(page, 'lost-host-incident');
  assert.deepEqual([...(await inaccessible(page)), ...(await unreadable(page))], []);
  const incident = new URL(page.url()).pathname;

  for await (const path of everyView(page)) {
    assert.equal(await health(page).innerText(), `${host} is down`, path);
    const announces = ['/', incident].includes(path) ? page.locator('main') : banner(page);
    await announces.getByText(title).first().waitFor();
  }
  await button(banner(page), 'Dismiss').click();
  await banner(page).getByText(title).waitFor({ state: 'detached' });
  return incident;
}

async function showsTimeline(page: Page, host: string, vm: string): Promise<void> {
  const lines = [`last contact with ${host}`, `${host} is unreachable`, `write for VM ${vm}`, `VM ${vm} runs again`];
  await eventually(async () =>
    assert.match(await page.locator('.timeline').innerText(), new RegExp(lines.join('.*'), 's')),
  );
  await page.getByRole('row', { name: new RegExp(`^${vm} Recovered node\\d [\\d.]+ m?s`) }).waitFor();
}

/** Runs `killLeader`, and checks that the election is not called a lost quorum and that `incident` outlasts it. */
export async function showsLostLeader(
  page: Page,
  { leader, incident, host, vm }: Record<'leader' | 'incident' | 'host' | 'vm', string>,
  killLeader: () => Promise<void>,
): Promise<void> {
  const before = await eventually(async () => {
    const found = await rest<{ ended_ms: number }>(page, 'GET', incident);
    assert(found.ended_ms > 0, 'the incident is open');
    return found;
  });
  const said = await page.evaluateHandle(() => {
    const texts = new Set<string>();
    const note = () => texts.add([...document.querySelectorAll('.health, .banner')].map((it) => it.textContent).join());
    new MutationObserver(note).observe(document.body, { subtree: true, childList: true, characterData: true });
    return texts;
  });
  await killLeader();
  await banner(page).getByText(`The controller on ${leader} is unreachable since`).waitFor();
  await banner(page).getByText('No VM was affected. Until it returns, another failure would end the quorum.').waitFor();
  assert.doesNotMatch(await said.evaluate((texts) => [...texts].join('\n')), /no quorum/i);
  await screenshot(page, 'lost-leader');

  assert.deepEqual(await rest(page, 'GET', incident), before);
  await visit(page, '/incidents');
  await screenshot(page, 'lost-leader-incidents');
  await page.locator(`main a[href="${incident}"]`).click();
  await status(page, 'Over').waitFor();
  await showsTimeline(page, host, vm);
}
