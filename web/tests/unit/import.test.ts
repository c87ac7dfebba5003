import assert from 'node:assert/strict';
import { test } from 'node:test';
import { ApiError } from '../../src/api/error';
import {
  blockersOf,
  candidatesOf,
  diskBytes,
  isOutdated,
  isSelected,
  sharedNames,
  withPlans,
  type Candidate,
  type Plan,
} from '../../src/views/vms/import/candidates';
import { networksOf, preselect, sourceNetworks } from '../../src/views/vms/import/networks';
import { checkSource, directoriesFor, NO_SOURCE, type Source } from '../../src/views/vms/import/source';

const file = (name: string, size = 1) => ({ name, size }) as File;

function planned(plan: object = {}, rest: Partial<Candidate> = {}): Candidate {
  const whole = { name: 'web', method: 'copy', blockers: [], disks: [], ...plan } as unknown as Plan;
  return { id: 0, file: file('web.vmx'), isWanted: true, plan: whole, ...rest };
}

function onNetworks(...nics: [string, number][]): Candidate {
  return planned({ source: { nics: nics.map(([network, vlan]) => ({ network, vlan })) } });
}

void test('a source is accepted up to its limits, and beyond them the error names the field', () => {
  const files = Array<File>(1000).fill(file('Web.VMX', 256 << 10));
  const directories = Array<string>(16).fill('/mnt/old');
  const check = (change: Partial<Source>) => checkSource({ ...NO_SOURCE, files, directories, ...change });
  check({});
  for (const wrong of [[], [...files, file('a.xml')], [file('a.vmdk')], [file('a.conf', (256 << 10) + 1)]])
    assert.throws(() => check({ files: wrong }), { field: 'files' });
  for (const wrong of [[], [...directories, '/mnt'], ['mnt/old']])
    assert.throws(() => check({ directories: wrong }), { field: 'directories' });
});

void test('each source network and VLAN is listed once, with the number of its VMs', () => {
  const vms = [onNetworks(['lan', 10], ['lan', 10], ['lan', 0]), onNetworks(['lan', 10], ['lan', 9], ['', 5])];
  const found = sourceNetworks([...vms, planned({}, { plan: undefined })]);
  assert.deepEqual(
    found.map((it) => `${it.key}=${it.vms}`),
    ['=1', 'lan=1', 'lan.9=1', 'lan.10=2'],
  );
});

void test('a namesake is preselected unless its VLAN differs, and a choice stays while it is offered', () => {
  const sources = sourceNetworks([onNetworks(['lan', 0], ['lan', 10], ['lan', 20], ['dmz', 0])]);
  const here = [{ name: 'lan', kind: 'bridge' as const, vlan: 10 }];
  assert.deepEqual(Object.fromEntries(preselect(sources, here, new Map())), { lan: 'lan', 'lan.10': 'lan' });
  const chosen = new Map(Object.entries({ lan: 'bridge:br0', 'lan.20': 'lan', dmz: 'gone' }));
  assert.deepEqual(Object.fromEntries(preselect(sources, here, chosen)), {
    lan: 'bridge:br0',
    'lan.10': 'lan',
    'lan.20': 'lan',
  });
});

void test('a namesake in any letter case takes a VLAN only if it is a plain bridge', () => {
  const sources = sourceNetworks([onNetworks(['LAN', 20])]);
  assert.equal(preselect(sources, [{ name: 'lan', kind: 'bridge', vlan: 0 }], new Map()).get('LAN.20'), 'lan');
  assert.equal(preselect(sources, [{ name: 'lan', kind: 'nat', vlan: 0 }], new Map()).size, 0);
});

void test('a VM is sent only the mappings of its own networks, whatever their names', () => {
  const mapping = new Map([
    ['__proto__', 'a'],
    ['lan.10', 'b'],
    ['other', 'c'],
    ['', 'd'],
  ]);
  const vm = onNetworks(['__proto__', 0], ['lan', 10], ['constructor', 0], ['', 0]);
  assert.equal(JSON.stringify(networksOf(vm, mapping)), '{"__proto__":"a","lan.10":"b"}');
});

void test('a blocker, disks that no node finds, a refusal or an invalid name keep a VM from being selected', () => {
  assert(isSelected(planned({ needs_confirmation: true })));
  assert(!isSelected(planned({}, { isWanted: false })));
  for (const [vm, why] of [
    [planned({ blockers: ['it runs'] }), 'it runs'],
    [planned({ method: 'upload', why_upload: 'no such file' }), 'no such file'],
    [planned({}, { error: new ApiError('invalid_argument', 'not XML') }), 'not XML'],
    [planned({}, { name: 'a b' }), 'This name is not valid.'],
    [planned({}, { name: '' }), 'This name is not valid.'],
  ] as const) {
    assert.deepEqual(
      blockersOf(vm).map((it) => it.message),
      [why],
    );
    assert(!isSelected(vm));
  }
});

void test('a typed name counts for duplicates, and files without a plan share no name', () => {
  const unread = planned({}, { plan: undefined });
  const vms = [planned(), planned({}, { name: 'db' }), planned({ name: 'db' }), unread, unread];
  assert.deepEqual([...sharedNames(vms)], ['db']);
});

void test('a plan that arrives for an earlier name leaves the VM outdated, and keeps the edits', () => {
  const typed = planned({}, { name: 'new', isWanted: false });
  const [late] = withPlans([typed], [planned({ name: 'ne' }, { name: 'ne', plannedName: 'ne' })]);
  assert(late && isOutdated(late));
  assert.deepEqual([late.name, late.isWanted], ['new', false]);
  assert(!withPlans([late], [planned({ name: 'new' }, { plannedName: 'new' })]).some(isOutdated));
});

void test('names and the selection outlast a change of the source for the same files', () => {
  const edited = planned({}, { name: 'new', isWanted: false });
  const again = candidatesOf([file('web.vmx'), edited.file], [edited]);
  assert.deepEqual(
    again.map((it) => [it.id, it.name, it.isWanted, it.plan]),
    [
      [0, undefined, true, undefined],
      [1, 'new', false, undefined],
    ],
  );
});

void test('the size is that of all disks, and unknown if no node finds them', () => {
  assert.equal(diskBytes(planned({ disks: [{ bytes: 3 }, { bytes: 4 }] })), 7);
  assert.equal(diskBytes(planned({ method: 'upload' })), undefined);
});

void test("a .vmx also has its disks looked for in the VM's own directory", () => {
  assert.deepEqual(directoriesFor('Web 1.VMX', ['/a/']), ['/a/', '/a/Web 1']);
  assert.deepEqual(directoriesFor('100.conf', ['/a']), ['/a']);
  assert.deepEqual(directoriesFor('...vmx', ['/a']), ['/a']);
});
