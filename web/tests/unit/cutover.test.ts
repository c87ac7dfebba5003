import assert from 'node:assert/strict';
import { test } from 'node:test';
import type { Task } from '../../src/api/types';
import { taskOutcome } from '../../src/parts/names';
import type { Plan } from '../../src/views/vms/import/candidates';
import {
  bellCommands,
  cutoverBlockers,
  cutoversOf,
  describeChanges,
  mappingsOf,
  NO_OPTIONS,
  unusedMappings,
  type WarmImport,
} from '../../src/views/warm-imports/cutovers';

function copy(name: string, rest: object = {}): WarmImport {
  return { name, product: 'libvirt', file_name: `${name}.xml`, is_uploaded: false, ...rest } as WarmImport;
}

/** Each cutover as `VM=FILE`. */
function matched(imports: WarmImport[], names: string[], directories: string[] = []): string[] {
  const files = names.map((name) => ({ name, size: 1 }) as File);
  return cutoversOf(imports, { ...NO_OPTIONS, files, directories }).map((it) => `${it.copy.name}=${it.file.name}`);
}

void test('descriptions are matched by file name, and a single VM takes any one file', () => {
  const wave = [copy('web'), copy('db')];
  assert.deepEqual(matched(wave, ['db.xml', 'other.xml', 'web.xml']), ['web=web.xml', 'db=db.xml']);
  assert.deepEqual(matched([copy('web')], ['renamed.xml']), ['web=renamed.xml']);
  for (const wrong of [
    ['web.xml', 'db.xml', 'db.xml'],
    ['web.xml', 'db.xml', 'db.qcow2'],
  ])
    assert.throws(() => matched(wave, wrong), { field: 'files' });
});

void test('every VM needs its present description', () => {
  const wave = [copy('web'), copy('dc', { product: 'hyperv', file_name: 'dc.json' })];
  assert.throws(() => matched(wave, ['web.xml']), { field: 'files', message: /of dc, “dc.json”/, remedy: /Export-/ });
  assert.throws(() => matched(wave, ['dc.json']), { field: 'files', message: /of web/ });
  assert.throws(() => matched([copy('web')], []), { field: 'files' });
});

void test('an uploaded copy is left to bell, unless directories are given', () => {
  const uploaded = copy('db', { is_uploaded: true });
  assert.deepEqual(matched([copy('web'), uploaded], ['web.xml']), ['web=web.xml']);
  assert.deepEqual(matched([uploaded], ['db.xml'], ['/mnt/old']), ['db=db.xml']);
  assert.throws(() => matched([uploaded], []), { field: 'directories' });
  assert.throws(() => matched([uploaded], [], ['relative']), { field: 'directories' });
});

void test('each host gets one command for its VMs, with the chosen options', () => {
  const from = (name: string, host: string) => copy(name, { origin: { host } });
  const commands = bellCommands([from('a', 'pve1'), from('b', 'pve2'), from('c', 'pve1')], {
    ...NO_OPTIONS,
    start: true,
  });
  assert.deepEqual(Object.fromEntries(commands), {
    pve1: 'bell vm cutover a c --start',
    pve2: 'bell vm cutover b --start',
  });
});

void test('mappings and the choice of drivers reach the command, quoted', () => {
  const networks = mappingsOf("VM's Net = office\n\nLAN.20=bridge:br0");
  assert.deepEqual(networks, { "VM's Net": 'office', 'LAN.20': 'bridge:br0' });
  assert.deepEqual(
    [...bellCommands([copy('a')], { ...NO_OPTIONS, networks, drivers: 'no-convert' }).values()],
    [String.raw`bell vm cutover a --no-convert --map-network='VM'\''s Net=office' --map-network='LAN.20=bridge:br0'`],
  );
  for (const wrong of ['office', 'a=', '=b']) assert.throws(() => mappingsOf(wrong), { field: 'networks' });
});

void test('a network cannot be mapped to two others', () => {
  assert.throws(() => mappingsOf('vmbr0=office\nvmbr0=dmz'), { field: 'networks', message: /“vmbr0” is mapped twice/ });
  assert.deepEqual(mappingsOf('vmbr0=office\nvmbr0 = office\nvmbr0.20=dmz'), { vmbr0: 'office', 'vmbr0.20': 'dmz' });
});

void test('a mapping is unused if no NIC of the whole wave is on its network', () => {
  const on = (network: string, vlan: number) => ({ plan: { source: { nics: [{ network, vlan }] } } as Plan });
  const wave = [on('vmbr0', 0), on('LAN', 20)];
  const networks = mappingsOf('VMBR0=a\nlan=a\nlan.20=a\nlan.30=a\nvmbr9=a');
  assert.deepEqual(unusedMappings(networks, wave), ['lan.30', 'vmbr9']);
  assert.deepEqual(unusedMappings(networks, [...wave, {}]), []);
});

void test("the blocker for an unmapped NIC names the dialog's field", () => {
  const blockers = [
    'NIC net1 is on `vmbr2`, which is no network here; add `--map-network vmbr2=NETWORK`',
    "NIC 2 is in VLAN 10, which network dmz does not carry; map that VLAN with `--map-network 'VM'\\''s Net.10'=NETWORK`",
    'it runs; shut it down',
  ];
  assert.deepEqual(cutoverBlockers({ plan: { blockers } as Plan }), [
    {
      message: 'NIC net1 is on `vmbr2`, which is no network here',
      remedy: 'Go back, and add “vmbr2=NETWORK” to “Changed network mappings”.',
    },
    {
      message: 'NIC 2 is in VLAN 10, which network dmz does not carry',
      remedy: "Go back, and add “VM's Net.10=NETWORK” to “Changed network mappings”.",
    },
    { message: 'it runs; shut it down' },
  ]);
});

void test('a comparison says why it is needed', () => {
  const changes = { method: 'compare', bytes: 1 << 20, why: 'its dirty bitmap is lost' } as const;
  assert.equal(describeChanges(changes), '1 MiB to compare, because its dirty bitmap is lost');
});

void test('a task that holds a complete copy is waiting, until it ends', () => {
  const task = { outcome: 'running', warm_copy: 'waiting' } as Task;
  assert.equal(taskOutcome(task), 'waiting');
  assert.equal(taskOutcome({ ...task, warm_copy: 'copying' }), 'running');
  assert.equal(taskOutcome({ ...task, outcome: 'done', warm_copy: '' }), 'done');
});
