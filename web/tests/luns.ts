// The step of `console.test.ts` about SAN LUNs. The cluster has no SCSI devices, so the replies about LUNs are made
// here, after those of controller/src/storage/luns.

import assert from 'node:assert/strict';
import type { Browser, Locator, Page, Route } from 'playwright-core';
import type { Schema } from '../src/api/types.ts';
import {
  button,
  dialog,
  field,
  inaccessible,
  logIn,
  rest,
  settled,
  status,
  step,
  submit,
  unreadable,
  visit,
} from './browser.ts';
import { NODES } from './cluster.ts';

const BLANK = '36001405a1f2b1c7d9a04f3b8c5d6e7f0';
const HAS_DATA = '36001405b2f2b1c7d9a04f3b8c5d6e7f1';
const FORMER = '36001405c3f2b1c7d9a04f3b8c5d6e7f2';
const UNUSABLE = '36001405d4f2b1c7d9a04f3b8c5d6e7f3';
const TIB = 2 ** 40;

const mountPoint = (wwid: string) => `/var/lib/bellwether/luns/${wwid}`;

/** Each node has two paths, and one of node3 is down. */
function pathsTo(wwid: string, nodes = NODES): Schema<'LunNode'>[] {
  return nodes.map((node) => ({
    node: `node${node}`,
    device: `/dev/mapper/${wwid}`,
    paths: [
      { device: 'sdb', is_up: true },
      { device: 'sdc', is_up: node !== 3 },
    ],
  }));
}

function lun(wwid: string, state: Schema<'Lun'>['state'], detail = '', nodes = NODES): Schema<'Lun'> {
  return { wwid, bytes: 2 * TIB, model: 'LIO-ORG disk', state, detail, nodes: pathsTo(wwid, nodes) };
}

const LUNS = [
  lun(BLANK, 'blank'),
  lun(HAS_DATA, 'has_data', 'gpt'),
  lun(FORMER, 'former_storage'),
  lun(UNUSABLE, 'unusable', "it is not visible on node3; check the SAN login there, and the array's mapping", [1, 2]),
];

const STORAGE: Schema<'Storage'> = {
  name: 'san',
  path: mountPoint(HAS_DATA),
  total_bytes: 2 * TIB,
  free_bytes: 1.5 * TIB,
  provisioned_bytes: TIB,
  low_on_space: false,
  checks: NODES.map((node) => ({ node: `node${node}`, problem: '' })),
  encrypt: false,
  growth_bytes_per_day: null,
  full_in_s: null,
  lun: {
    wwid: HAS_DATA,
    server: 'node1',
    condition: 'served',
    successors: ['node2', 'node3'],
    if_server_lost: '2 VMs would stall for some seconds, until another node serves it',
    problems: ['on node3, the path sdc is down'],
    nodes: pathsTo(HAS_DATA),
  },
};

const FORECAST: Schema<'Forecast'> = {
  storage_notes: ['Another node would serve storage san. Running VMs that stall until then: 2.'],
  moves: [],
  stuck: [],
  without_standby: [],
  nodes: [],
  events: [],
  ends_ms: 0,
  finished: true,
  quorum: null,
  refused: '',
};

const NO_PROGRESS: Schema<'WorkProgress'> = {
  step: '',
  bytes: 0,
  total_bytes: 0,
  done: false,
  volume: null,
  vm_id: '',
  move_task: 0,
  move_notes: [],
  start_task: 0,
  start_error: '',
  task: 0,
  notes: [],
  checks: [],
  mount_point: '',
};

/** Answers with the server-sent events of a task that succeeds. */
function finishTask(route: Route, step: string, mount_point: string): Promise<void> {
  const messages: Schema<'WorkProgress'>[] = [
    { ...NO_PROGRESS, step, task: 900_000 },
    { ...NO_PROGRESS, done: true, mount_point },
  ];
  const events = messages.map((it) => `data: ${JSON.stringify(it)}\n\n`).join('');
  return route.fulfill({ contentType: 'text/event-stream', body: `${events}event: end\ndata: {}\n\n` });
}

interface Change {
  route: string;
  body: unknown;
}

/** Gives the tab a SAN. The returned list collects its changes, none of which reaches the cluster. */
async function simulateSan(page: Page): Promise<Change[]> {
  const real = await rest<Schema<'ListStoragesReply'>>(page, 'GET', '/storages');
  const changes: Change[] = [];
  // The name of the storage on each LUN that was added, by WWID.
  const added = new Map<string, string>();
  await page.route('**/api/v1/luns', (route) => {
    if (route.request().method() === 'GET') {
      const luns = LUNS.map((it) => (added.has(it.wwid) ? lun(it.wwid, 'storage', added.get(it.wwid)) : it));
      return route.fulfill({ json: { luns, problems: [], next_page_token: '' } satisfies Schema<'ListLunsReply'> });
    }
    const body = route.request().postDataJSON() as { name: string; wwid: string };
    changes.push({ route: '/luns', body });
    added.set(body.wwid, body.name);
    return finishTask(route, 'preparing the LUN on node1', mountPoint(body.wwid));
  });
  await page.route('**/api/v1/cluster/move-storage', (route) => {
    changes.push({ route: '/cluster/move-storage', body: route.request().postDataJSON() });
    added.set(BLANK, 'default');
    return finishTask(route, 'copying', '');
  });
  await page.route('**/api/v1/storages', (route) => {
    const storages = added.has(HAS_DATA) ? [...real.storages, STORAGE] : real.storages;
    return route.fulfill({ json: { ...real, storages } satisfies Schema<'ListStoragesReply'> });
  });
  await page.route('**/api/v1/what-if', (route) => route.fulfill({ json: FORECAST }));
  return changes;
}

function row(page: Page, table: string, text: string): Locator {
  return page.getByRole('table', { name: table, exact: true }).getByRole('row').filter({ hasText: text });
}

function shows(within: Locator, text: string): Promise<void> {
  return within.getByText(text, { exact: true }).waitFor();
}

async function openAddition(page: Page, wwid: string): Promise<void> {
  await button(page, `Actions for ${wwid}`).click();
  await page.getByRole('menuitem', { name: 'Add as a storage…' }).click();
}

/** Takes a screenshot, and returns what is inaccessible or unreadable. */
async function inspect(page: Page, name: string, subject: Locator): Promise<string[]> {
  await settled(page);
  await subject.scrollIntoViewIfNeeded();
  await page.mouse.move(0, 0);
  await page.screenshot({ path: `.build/screenshots/${name}.png`, caret: 'initial' });
  return [...(await inaccessible(page)), ...(await unreadable(page))];
}

const card = (page: Page, title: string) =>
  page.locator('.card').filter({ has: page.getByRole('heading', { name: title, exact: true }) });

async function listsRealLuns(page: Page): Promise<string[]> {
  const luns = card(page, 'SAN LUNs');
  await visit(page, '/storages');
  const reply = page.waitForResponse((it) => new URL(it.url()).pathname.endsWith('/luns'));
  await button(luns, 'Show LUNs').click();
  // The nodes list this machine's own SCSI disks, if it has any.
  const real = (await (await reply).json()) as Schema<'ListLunsReply'>;
  await shows(luns, real.luns[0]?.wwid ?? 'No node sees a LUN');
  assert.deepEqual(await luns.locator('.notice').allInnerTexts(), []);
  return inspect(page, 'luns-empty', luns);
}

async function listsLuns(page: Page): Promise<string[]> {
  await button(page, 'Examine again').click();
  for (const [wwid, ...texts] of [
    [BLANK, 'Blank', '2 TiB', 'node1: 2 of 2, node2: 2 of 2, node3: 1 of 2'],
    [HAS_DATA, 'Has data', 'Found: gpt'],
    [FORMER, 'Former storage', 'Adding it brings its files back'],
    [UNUSABLE, 'Unusable', "It is not visible on node3; check the SAN login there, and the array's mapping"],
  ] as const) {
    for (const text of texts) await shows(row(page, 'LUNs', wwid), text);
  }
  assert.equal(await button(page, `Actions for ${FORMER}`).count(), 1);
  assert.equal(await button(page, `Actions for ${UNUSABLE}`).count(), 0);
  return inspect(page, 'luns-list', card(page, 'SAN LUNs'));
}

async function erasesLun(page: Page, changes: Change[]): Promise<string[]> {
  await openAddition(page, HAS_DATA);
  const erase = button(dialog(page), 'Erase and add');
  const confirmation = field(dialog(page), `Type ${HAS_DATA} to destroy its data`);
  await field(dialog(page), 'Name').fill('san');
  await field(dialog(page), 'Storage network').fill('10.0.1.0/24');
  assert(await erase.isDisabled());
  await confirmation.fill(BLANK);
  assert(await erase.isDisabled());
  await confirmation.fill(HAS_DATA);
  const found = await inspect(page, 'luns-erase', dialog(page));
  await submit(page, 'Erase and add');
  await shows(row(page, 'LUNs', HAS_DATA), 'Storage san');
  const body = { name: 'san', wwid: HAS_DATA, network: '10.0.1.0/24', erase: HAS_DATA };
  assert.deepEqual(changes.splice(0), [{ route: '/luns', body }]);
  return found;
}

async function movesDefaultStorage(page: Page, changes: Change[]): Promise<string[]> {
  await openAddition(page, BLANK);
  await dialog(page).getByLabel('Move the default storage to it').check();
  await field(dialog(page), 'Name').waitFor({ state: 'detached' });
  const found = await inspect(page, 'luns-move-default', dialog(page));
  await submit(page, 'Add');
  await shows(row(page, 'LUNs', BLANK), 'Storage default');
  assert.deepEqual(changes.splice(0), [
    { route: '/luns', body: { name: '', wwid: BLANK, network: '', erase: '' } },
    { route: '/cluster/move-storage', body: { path: mountPoint(BLANK), keep_running: true } },
  ]);
  return found;
}

async function showsStorage(page: Page): Promise<string[]> {
  const listed = row(page, 'Storages', STORAGE.path);
  await shows(listed, 'node1');
  const found = await inspect(page, 'luns-storages', card(page, 'Storages'));
  await listed.getByRole('link', { name: 'san', exact: true }).click();
  await status(page, 'Degraded').waitFor();
  const facts = card(page, 'SAN LUN').locator('.facts > div');
  for (const [name, value] of [
    ['Condition', 'Served'],
    ['Problems', 'On node3, the path sdc is down'],
    ['Server', 'node1'],
    ['Successors', 'node2, node3'],
    ['If the server is lost', '2 VMs would stall for some seconds, until another node serves it'],
  ] as const) {
    await shows(facts.filter({ has: page.getByText(name, { exact: true }) }), value);
  }
  await shows(row(page, 'Paths', 'node2'), 'sdc up');
  await shows(row(page, 'Paths', 'node3'), 'sdc down');
  return [...found, ...(await inspect(page, 'luns-storage', card(page, 'Paths')))];
}

async function warnsOfDrain(page: Page): Promise<string[]> {
  await visit(page, '/nodes/node1');
  await button(page, 'Drain…').click();
  await dialog(page).getByText('Another node would serve storage san.').waitFor();
  await shows(dialog(page), 'No VM would move');
  await dialog(page).getByLabel('Even if a storage cannot do without this host').waitFor();
  const found = await inspect(page, 'luns-drain', dialog(page));
  await submit(page, 'Cancel');
  return found;
}

/** It needs no earlier step, and leaves nothing behind, because it has its own tab. */
export function addLuns(browser: Browser): void {
  step('SAN LUNs are listed and added, and a storage shows how its LUN is served', async () => {
    const page = await logIn(browser, 1);
    try {
      const found = await listsRealLuns(page);
      const changes = await simulateSan(page);
      found.push(...(await listsLuns(page)));
      found.push(...(await erasesLun(page, changes)));
      found.push(...(await movesDefaultStorage(page, changes)));
      found.push(...(await showsStorage(page)));
      found.push(...(await warnsOfDrain(page)));
      assert.deepEqual(found, []);
    } finally {
      // The routes end with the tab. Removing them earlier could let a pending change through to the cluster.
      await page.close();
    }
  });
}
