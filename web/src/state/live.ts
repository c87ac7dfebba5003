import { toApiError } from '../api/error';
import { stream } from '../api/stream';
import type { ClusterEvent, Schema, Task } from '../api/types';
import { createStore } from './store';

const RETRY_MS = 1000;
/** The controller sends a message at least every five seconds. */
const SILENCE_MS = 12_000;
const EVENTS_KEPT = 200;
/** An election is over well within this time. Until then, a missing leader does not mean a lost quorum. */
const ELECTION_MS = 12_000;

export type Connection = 'connecting' | 'live' | 'electing' | 'no_quorum' | 'unreachable';

export const connection = createStore<Connection>('connecting');
/** The running tasks and the latest finished ones, the newest first. */
export const recentTasks = createStore<{ tasks: Task[]; running: number }>({ tasks: [], running: 0 });
/** The latest events, the oldest first. */
export const recentEvents = createStore<ClusterEvent[]>([]);
/** Counts the reasons to fetch again: changes in the cluster, and the user's own actions. */
export const changes = createStore(0);

let clockOffsetMs = 0;

/** The leader's time, in Unix milliseconds. */
export function now(): number {
  return Date.now() + clockOffsetMs;
}

/** Makes all queries fetch again. */
export function refresh(): void {
  changes.set(changes.get() + 1);
}

/** What an error's code says about a cluster that has not answered for `silentMs`. */
export function outage(code: string, silentMs: number): Connection {
  if (!['no_quorum', 'unavailable', 'outcome_unknown'].includes(code)) return 'unreachable';
  return silentMs < ELECTION_MS ? 'electing' : 'no_quorum';
}

/** Follows the cluster's changes, and reconnects, until `stop` is aborted. */
export async function followChanges(stop: AbortSignal): Promise<void> {
  connection.set('connecting');
  recentEvents.set([]);
  recentTasks.set({ tasks: [], running: 0 });
  let lostAt: number | undefined;
  while (!stop.aborted) {
    try {
      await followOnce(stop, () => (lostAt = undefined));
    } catch (error) {
      // One failure is normal when the leader changes.
      if (lostAt !== undefined) connection.set(outage(toApiError(error).code, performance.now() - lostAt));
      lostAt ??= performance.now();
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

async function followOnce(stop: AbortSignal, onMessage: () => void): Promise<void> {
  const silence = new AbortController();
  const watch = () => setTimeout(() => silence.abort(), SILENCE_MS);
  let timer = watch();
  let revision: string | undefined;
  const path = `/changes?after=${recentEvents.get().at(-1)?.seq ?? 0}`;
  const signal = AbortSignal.any([stop, silence.signal]);
  try {
    for await (const change of stream<Schema<'ClusterChange'>>('GET', path, { signal })) {
      clearTimeout(timer);
      timer = watch();
      onMessage();
      clockOffsetMs = change.now_ms - Date.now();
      if (change.events.length > 0) recentEvents.set([...recentEvents.get(), ...change.events].slice(-EVENTS_KEPT));
      recentTasks.set({ tasks: change.tasks, running: change.tasks_running });
      connection.set('live');
      if (change.revision !== revision) refresh();
      revision = change.revision;
    }
  } finally {
    clearTimeout(timer);
  }
}
