import { useEffect, useState } from 'preact/hooks';
import { toApiError, type ApiError } from '../api/error';
import { changes } from './live';

export interface Query<T> {
  /** The last good answer. It is kept while the cluster cannot answer. */
  data: T | undefined;
  error: ApiError | undefined;
  /** The data is missing, or belongs to earlier inputs. */
  loading: boolean;
}

export interface QueryOptions {
  /** False: do not fetch again when the cluster changes. For answers that are costly, or that a form edits. */
  live?: boolean;
  /** Also fetch at this interval. */
  everyMs?: number;
  /** Show the data of the previous inputs until the new data arrives, as a search does. */
  keep?: boolean;
}

/** The shortest pause between two fetches of one query. */
const PAUSE_MS = 400;

/** Fetches when `inputs` change and when the cluster changes. With `load` false it fetches nothing. */
export function useQuery<T>(
  load: (() => Promise<T>) | false,
  inputs: unknown[] = [],
  { live = true, everyMs, keep = false }: QueryOptions = {},
): Query<T> {
  const key = JSON.stringify([!!load, inputs]);
  const [state, setState] = useState<{ key?: string; data?: T; error?: ApiError }>({});

  useEffect(() => {
    if (!load) return;
    let active = true;
    let postponed = false;
    const fetchSoon = coalesce(async () => {
      try {
        if (!active) return;
        postponed = false;
        const data = await load();
        setState((old) => (active ? { key, data } : old));
      } catch (thrown) {
        const error = toApiError(thrown);
        const passing = (postponed = error.outage || error.code === 'rate_limited');
        setState((old) => (active ? { key, error, data: passing && old.key === key ? old.data : undefined } : old));
      }
    });
    fetchSoon();
    const unsubscribe = changes.subscribe(() => (live || postponed) && fetchSoon());
    const timer = everyMs ? setInterval(fetchSoon, everyMs) : undefined;
    return () => {
      active = false;
      unsubscribe();
      clearInterval(timer);
    };
  }, [key, everyMs]);

  if (state.key === key) return { data: state.data, error: state.error, loading: false };
  return { data: keep ? state.data : undefined, error: undefined, loading: !!load };
}

/** Runs `job` one at a time. All calls during a run cause one more run. */
function coalesce(job: () => Promise<void>): () => void {
  let busy = false;
  let wanted = false;
  const run = async () => {
    busy = true;
    while (wanted) {
      wanted = false;
      await job();
      await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
    }
    busy = false;
  };
  return () => {
    wanted = true;
    if (!busy) void run();
  };
}

const TYPING_PAUSE_MS = 150;

/** Follows a text once the user pauses in typing it. */
export function useSettled(text: string): string {
  const [settled, setSettled] = useState(text);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(text), TYPING_PAUSE_MS);
    return () => clearTimeout(timer);
  }, [text]);
  return settled;
}
