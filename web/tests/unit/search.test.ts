import assert from 'node:assert/strict';
import { test } from 'node:test';
import { sortLists } from '../../src/api/order';
import { matchesAll } from '../../src/search';
import { matches, ranked, type Target } from '../../src/shell/palette/match';

void test('lists of named things are sorted as people count, and other lists keep their order', () => {
  const sorted = (route: string, key: string) => {
    const reply = { items: ['n10', 'n2', 'n1'].map((it) => ({ [key]: it })), next_page_token: '' };
    sortLists(`https://console.invalid/api/v1${route}`, reply);
    return reply.items.map((it) => it[key]).join();
  };
  assert.equal(sorted('/nodes', 'name'), 'n1,n2,n10');
  assert.equal(sorted('/volumes?kind=disk', 'name'), 'n1,n2,n10');
  assert.equal(sorted('/backup-status', 'vm'), 'n1,n2,n10');
  assert.equal(sorted('/vms/a/explanation', 'node'), 'n1,n2,n10');
  for (const route of ['/tasks', '/nodes/n1', '/vms/nodes']) assert.equal(sorted(route, 'name'), 'n10,n2,n1');
});

void test('a search needs each of its terms, in any order and case', () => {
  assert(matchesAll(' PROD  web ', 'web-1', 'env=prod'));
  assert(matchesAll('', 'web-1'));
  assert(!matchesAll('web test', 'web-1', 'env=prod'));
});

void test('the palette finds a thing by the words for its kind, and puts the exact name first', () => {
  const storage = (label: string): Target => ({
    label,
    icon: 'storage',
    note: 'Storage',
    words: 'datastore',
    run: () => 0,
  });
  for (const terms of [['datastores'], ['data', 'ast'], ['stor']]) assert(matches(storage('fast'), terms));
  assert(!matches(storage('fast'), ['datastore', 'slow']));
  const labels = ranked(['old-db', 'db-2', 'DB'].map(storage), 'db').map((it) => it.label);
  assert.deepEqual(labels, ['DB', 'db-2', 'old-db']);
});
