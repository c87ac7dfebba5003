import assert from 'node:assert/strict';
import { test } from 'node:test';
import { compare } from '../../src/ui/sorting';

void test('sizes, durations, counts and names sort by their value', () => {
  for (const sorted of [
    ['', '900 B', '512 MiB', '1.5 GiB', '10 GiB'],
    ['950 ms', '2 s', '1 min 9 s', '1 min 10 s', '1 h'],
    ['999', '1,200'],
    ['web-2', 'web-10'],
    ['10.0.0.9', '10.0.0.10'],
  ])
    assert.deepEqual(sorted.toReversed().sort(compare), sorted);
});
