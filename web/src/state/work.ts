import { toApiError } from '../api/error';
import { refresh, now } from './live';
import { createStore } from './store';
import { toastError } from './toasts';

export interface Progress {
  step?: string;
  bytes?: number;
  total_bytes?: number;
}

/** Long work that lasts only while this tab keeps its request open. */
export interface Work extends Progress {
  id: number;
  title: string;
  startedMs: number;
  outcome: 'running' | 'done' | 'failed' | 'cancelled';
  error?: string;
  cancel: () => void;
}

const ENDED_KEPT = 10;

export const works = createStore<Work[]>([]);
let lastId = 0;

addEventListener('beforeunload', (event) => {
  if (works.get().some((it) => it.outcome === 'running')) event.preventDefault();
});

function update(id: number, change: Partial<Work>): void {
  works.set(works.get().map((it) => (it.id === id ? { ...it, ...change } : it)));
}

/** Shows work in the task panel, where it can be cancelled. Resolves with its result, and rejects if it fails. */
export async function runWork<T>(
  title: string,
  run: (signal: AbortSignal, report: (progress: Progress) => void) => Promise<T>,
): Promise<T> {
  const id = ++lastId;
  const abort = new AbortController();
  const earlier = works.get().filter((it, index) => it.outcome === 'running' || index < ENDED_KEPT);
  works.set([{ id, title, startedMs: now(), outcome: 'running', cancel: () => abort.abort() }, ...earlier]);
  try {
    const result = await run(abort.signal, ({ step, bytes, total_bytes }) => update(id, { step, bytes, total_bytes }));
    update(id, { outcome: 'done' });
    return result;
  } catch (error) {
    update(
      id,
      abort.signal.aborted ? { outcome: 'cancelled' } : { outcome: 'failed', error: toApiError(error).message },
    );
    throw error;
  } finally {
    refresh();
  }
}

/**
 * Runs a progress stream as work. Resolves at its first message, so that a dialog shows a refusal and otherwise
 * closes. A later failure becomes a toast. `then` gets the last message.
 */
export function startWork<T extends object>(
  title: string,
  open: (signal: AbortSignal) => AsyncIterable<T>,
  { then, progress = (it) => it }: { then?: (last: T) => unknown; progress?: (message: T) => Progress } = {},
): Promise<void> {
  return new Promise((accepted, refused) => {
    let last: T | undefined;
    runWork(title, async (signal, report) => {
      for await (last of open(signal)) {
        accepted();
        report(progress(last));
      }
      if (last) await then?.(last);
    }).then(accepted, (error: unknown) => {
      if (!last) refused(toApiError(error));
      else if (!(error instanceof DOMException)) toastError(error, `${title} failed`);
    });
  });
}
