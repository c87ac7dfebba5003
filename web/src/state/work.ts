import { toApiError } from '../api/error';
import { cancelTask, isCancellation, runTask, type LongRequest, type Progress, type Report } from '../api/task';
import { refresh, now } from './live';
import { createStore } from './store';
import { act, toastError } from './toasts';

/** Long work that this tab has begun. Until it has a task, it lasts only while its request is open. */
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
  if (works.get().some((it) => it.outcome === 'running' && (it.needsTab || !it.task))) event.preventDefault();
});

function update(id: number, change: Partial<Work>): void {
  works.set(works.get().map((it) => (it.id === id ? { ...it, ...change } : it)));
}

/** Shows work in the task panel, where it can be cancelled. Resolves with its result, and rejects if it fails. */
export async function runWork<T>(title: string, run: (signal: AbortSignal, report: Report) => Promise<T>): Promise<T> {
  const id = ++lastId;
  const abort = new AbortController();
  let task = 0;
  const cancel = () => (task ? act(() => cancelTask(task)) : abort.abort());
  const earlier = works.get().filter((it, index) => it.outcome === 'running' || index < ENDED_KEPT);
  works.set([{ id, title, startedMs: now(), outcome: 'running', cancel }, ...earlier]);
  try {
    const result = await run(abort.signal, ({ step = '', bytes, total_bytes, needsTab, task: reported = 0 }) => {
      task ||= reported;
      update(id, { step, bytes, total_bytes, needsTab, task });
    });
    update(id, { outcome: 'done' });
    return result;
  } catch (error) {
    update(
      id,
      isCancellation(error) ? { outcome: 'cancelled' } : { outcome: 'failed', error: toApiError(error).message },
    );
    throw error;
  } finally {
    refresh();
  }
}

/** Whether the cluster has yet to accept or refuse it. */
export function isPending({ outcome, step }: Work): boolean {
  return outcome === 'running' && step === undefined;
}

/**
 * Sends a request for long work. Resolves at its first message, so that a dialog shows a refusal and otherwise
 * closes. A later failure becomes a toast. `then` gets the result, if this tab is still open.
 */
export function startWork<T extends Progress>(
  title: string,
  request: LongRequest,
  { then }: { then?: (result: T) => unknown } = {},
): Promise<void> {
  return new Promise((accepted, refused) => {
    let isAccepted = false;
    const run = async (signal: AbortSignal, report: Report) => {
      const result = await runTask<T>(request, signal, (progress) => {
        isAccepted = true;
        accepted();
        report(progress);
      });
      if (result) await then?.(result);
    };
    runWork(title, run).then(accepted, (error: unknown) => {
      if (isCancellation(error)) accepted();
      else if (isAccepted) toastError(error, `${title} failed`);
      else refused(toApiError(error));
    });
  });
}
