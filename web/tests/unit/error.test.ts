import assert from 'node:assert/strict';
import { test } from 'node:test';
import { ApiError } from '../../src/api/error';

void test('an error blames the parts of its path, and no other item of a list', () => {
  const error = new ApiError('invalid_argument', '', '', 'tiers.1.name');
  for (const field of ['name', 'tiers', '.tiers', 'tiers.1.name']) assert(error.blames(field), field);
  for (const field of ['.name', 'tier', 'tiers.0.name', 'tiers.11.name']) assert(!error.blames(field), field);
});
