import { api, ok } from './client';
import { ApiError, toApiError } from './error';
import { stream } from './stream';
import type { Schema } from './types';

const RETRY_MS = 2000;
/** An hour, which is how long the cluster keeps an interrupted upload. */
const RETRIES_MAX = 1800;
const TRANSIENT = ['unavailable', 'aborted', 'outcome_unknown', 'rate_limited', 'request_timeout', 'unknown'];

export interface Progress {
  step?: string;
  bytes?: number;
  total_bytes?: number;
  /** The task that does the work; 0 if there is none yet. */
  task?: number;
  /** Whether this tab still has a part in the work although it has a task. */
  needsTab?: boolean;
}

export type Report = (progress: Progress) => void;

/** A request for long work. `route` is as for `stream`. */
export interface LongRequest {
  method?: 'POST' | 'DELETE';
  route: string;
  body?: object;
  /** The work always outlives its request, so the operation has no field `keep_running`. */
  isLasting?: boolean;
}

/** Work ends with this error if it was cancelled, by its task or by its signal. */
export function cancellation(): DOMException {
  return new DOMException('The work was cancelled.', 'AbortError');
}

export function isCancellation(error: unknown): boolean {
  return error instanceof DOMException && error.name === 'AbortError';
}

/** Whether a lost connection or a change of leader can be the cause. */
export function isTransient(error: unknown): boolean {
  return error instanceof ApiError && (error.outage || TRANSIENT.includes(error.code));
}

export function pause(): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, RETRY_MS));
}

/** Repeats a request that changes nothing until the cluster answers. */
export async function retrying<T>(signal: AbortSignal, ask: () => Promise<T>): Promise<T> {
  for (let retries = 0; ; retries++) {
    signal.throwIfAborted();
    try {
      return await ask();
    } catch (error) {
      if (!isTransient(error) || retries === RETRIES_MAX) throw error;
    }
    await pause();
  }
}

export function cancelTask(id: number): Promise<Schema<'CancelTaskReply'>> {
  return ok(api.POST('/tasks/{id}/cancel', { params: { path: { id } }, body: {} }));
}

/** Begins work that outlives this tab and the leader, and resolves with its result. See `recoverResult`. */
export async function runTask<T extends Progress>(
  { method = 'POST', route, body, isLasting }: LongRequest,
  signal: AbortSignal,
  report: Report,
): Promise<T | undefined> {
  const path = method === 'POST' ? route : `${route}${route.includes('?') ? '&' : '?'}keep_running=true`;
  const sent = isLasting ? body : { ...body, keep_running: true };
  let task = 0;
  let last: T | undefined;
  try {
    for await (last of stream<T>(method, path, { body: sent, signal })) {
      task ||= last.task ?? 0;
      report(last);
    }
    return last;
  } catch (error) {
    if (!task) throw error;
    return (await recoverResult(task, error, signal, report)) as T | undefined;
  }
}

/**
 * Follows a task whose request has ended with `error`, because only the task knows how the work ends. Resolves with
 * the last message that the request would have got; cluster version 2 stores none.
 */
export async function recoverResult(
  id: number,
  error: unknown,
  signal: AbortSignal,
  report: Report,
): Promise<Progress | undefined> {
  const follow = async () => {
    for await (const message of stream<Schema<'TaskProgress'>>('GET', `/tasks/${id}/result`, { signal })) {
      const { task } = message;
      const progress = message.work ?? message.backup ?? message.recovery ?? undefined;
      if (task && task.outcome !== 'running') return { task, result: progress };
      if (progress) report(progress);
    }
    throw new ApiError('not_found', `The cluster no longer has task ${id}.`);
  };
  const { task, result } = await retrying(signal, follow).catch((failure: unknown) => {
    // A leader of release 0.2 cannot be asked, and has ended the work with its request.
    throw toApiError(failure).code === 'unimplemented' ? error : failure;
  });
  // A recovery plan has a report even if it fails.
  if (result || task.outcome === 'done') return result;
  if (task.cancelled) throw cancellation();
  // The request's own error also has a remedy.
  throw toApiError(error).message === task.error ? error : new ApiError('task_failed', task.error);
}
