import { useEffect } from 'preact/hooks';
import { api, ok } from '../api/client';
import type { Schema } from '../api/types';
import { useQuery, type Query } from './query';
import { canAnywhere } from './session';
import { createStore } from './store';

type Overview = Query<Schema<'Overview'>>;

/** Some of what the overview says depends on the time alone, such as the age of a backup. */
const REFRESH_MS = 15_000;
const UNKNOWN: Overview = { data: undefined, error: undefined, loading: true };

/** The cluster's overview, which the navigation, the banner and the overview page share. */
export const overview = createStore(UNKNOWN);

/** Keeps `overview` current for as long as it is mounted. */
export function FollowHealth(): null {
  const query = useQuery(canAnywhere('vm.view') && (() => ok(api.GET('/overview'))), [], { everyMs: REFRESH_MS });
  useEffect(() => overview.set(query), [query.data, query.error]);
  // The next user must not see it.
  useEffect(() => () => overview.set(UNKNOWN), []);
  return null;
}
