import assert from 'node:assert/strict';
import { test } from 'node:test';
import {
  addRequest,
  canAdd,
  detailsOf,
  isConfirmed,
  lunTrouble,
  pathsUp,
  STATES,
  type Lun,
  type ServedLun,
} from '../../src/views/storages/lun-state';

const WWID = '36001405e8f2b1c7d9a04f3b8c5d6e7f0';

function lun(state: Lun['state'], detail = ''): Lun {
  return { wwid: WWID, bytes: 1 << 30, model: 'disk', state, detail, nodes: [] };
}

function node(...areUp: boolean[]) {
  return { node: 'n1', device: '/dev/dm-0', paths: areUp.map((is_up) => ({ device: 'sdb', is_up })) };
}

void test('a LUN that is in use or unusable cannot be added, and says why', () => {
  const states = Object.keys(STATES) as Lun['state'][];
  assert.deepEqual(
    states.filter((it) => canAdd(lun(it, 'san'))),
    ['blank', 'former_storage', 'has_data'],
  );
  assert.equal(detailsOf(lun('unusable', 'on n2, it is mounted')), 'On n2, it is mounted');
  assert.equal(detailsOf(lun('storage', 'san')), 'Storage san');
  assert.equal(detailsOf(lun('storage')), 'Mounted without a storage');
});

void test('a LUN that is mounted without a storage can be added again', () => {
  assert(canAdd(lun('storage')));
});

void test('only a LUN with data is erased, and only if its WWID is typed', () => {
  for (const typed of ['', 'yes', WWID.slice(1)]) assert(!isConfirmed(lun('has_data'), typed));
  assert(isConfirmed(lun('has_data'), `${WWID} `));
  assert(isConfirmed(lun('blank'), ''));
  const values = { name: 'san', isDefault: false, network: ' 10.0.1.0/24', erase: WWID };
  const body = { name: 'san', wwid: WWID, network: '10.0.1.0/24', erase: WWID };
  assert.deepEqual(addRequest(lun('has_data'), values), { route: '/luns', body, isLasting: true });
  assert.deepEqual(addRequest(lun('former_storage'), values).body, { ...body, erase: '' });
});

void test('a LUN for the default storage is added without a name', () => {
  const { body } = addRequest(lun('blank'), { name: 'typed earlier', isDefault: true, network: '', erase: '' });
  assert.deepEqual(body, { name: '', wwid: WWID, network: '', erase: '' });
});

void test('a storage shows that its LUN is not served, has a problem, or lacks a path', () => {
  const served: ServedLun = {
    wwid: WWID,
    server: 'n1',
    condition: 'served',
    successors: ['n2'],
    if_server_lost: '',
    problems: [],
    nodes: [node(true, true)],
  };
  assert.equal(lunTrouble(served), undefined);
  assert.equal(lunTrouble({ ...served, nodes: [node(true, false)] })?.text, 'Degraded');
  assert.equal(lunTrouble({ ...served, problems: ['n2 cannot mount it'] })?.text, 'Degraded');
  assert.equal(lunTrouble({ ...served, condition: 'unavailable', problems: ['no path'] })?.tone, 'error');
  assert.equal(pathsUp(node(true, false)), 'n1: 1 of 2');
});
