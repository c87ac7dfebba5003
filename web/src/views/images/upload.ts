import { api, BASE, CSRF, ok } from '../../api/client';
import { ApiError, errorFromBody, toApiError } from '../../api/error';
import { cancellation, cancelTask, isTransient, pause, recoverResult, retrying, type Report } from '../../api/task';
import type { Schema } from '../../api/types';

const SECTOR_BYTES = 512;
/** How many attempts in a row may reach the cluster and store nothing more. */
const STALLS_MAX = 5;
const LOOKUP_INTERVAL_MS = 1000;

/** What a file becomes. */
export interface Destination {
  kind: 'image' | 'vm';
  name: string;
  storage: string;
  /** Without it, the cluster detects the format. */
  format?: 'raw';
  checksum?: string;
  vm?: Record<string, string | number | boolean | undefined>;
}

/**
 * Uploads a file, or the rest of it if the same upload was interrupted, and follows its conversion. Resolves with the
 * result of the task, if the upload has left one running.
 */
export async function upload(
  file: File,
  destination: Destination,
  signal: AbortSignal,
  report: Report,
): Promise<Partial<Schema<'WorkProgress'>>> {
  const { task, failure } = await send(file, destination, signal, (it) => report({ ...it, needsTab: true }));
  if (!task) return {};
  report({ task, step: 'converting' });
  return (await recoverResult(task, failure, signal, report)) ?? {};
}

/** The task keeps the settings of its first request, so an upload with other settings must not continue it. */
export function resumeKey(file: File, destination: Destination): string {
  const text = file.name + JSON.stringify(destination);
  const hash = [...text].reduce((sum, it) => (sum * 31 + it.charCodeAt(0)) >>> 0, 0);
  return `${file.size}-${file.lastModified}-${hash}`;
}

function queryFor(file: File, destination: Destination, offset: number): URLSearchParams {
  const { vm = {}, ...header } = destination;
  const unit = header.format === 'raw' && !header.checksum ? SECTOR_BYTES : 1;
  const fields = {
    ...header,
    ...Object.fromEntries(Object.entries(vm).map(([name, value]) => [`vm.${name}`, value])),
    source: file.name,
    detach: true,
    resume_key: resumeKey(file, destination),
    bytes: Math.ceil(file.size / unit) * unit,
    offset: `${offset}`,
  };
  return new URLSearchParams(Object.entries(fields).flatMap(([name, value]) => (value ? [[name, `${value}`]] : [])));
}

/** Resolves when there is nothing more to send, with the task that has the result; 0 if the volume is complete. */
async function send(
  file: File,
  destination: Destination,
  signal: AbortSignal,
  report: Report,
): Promise<{ task: number; failure?: unknown }> {
  let task = 0;
  let isSending = true;
  const lookUp = async () => {
    const status = await findUpload(destination, resumeKey(file, destination));
    if (status && isSending) report({ task: (task = status.task) });
    return status;
  };
  // Only the status names the task, and it exists only once the first request is under way.
  const timer = setInterval(() => void (task || lookUp().catch(() => undefined)), LOOKUP_INTERVAL_MS);
  try {
    let failure: unknown;
    for (let stored = 0, stalls = 0; ; stalls++) {
      const status = await retrying(signal, lookUp);
      if (task && !status) return { task, failure };
      const offset = status?.offset ?? 0;
      if (offset > stored) [stored, stalls] = [offset, 0];
      if (stalls === STALLS_MAX || (failure && !canResume(failure))) throw failure;
      const onSent = (sent: number) => report({ step: 'uploading', bytes: offset + sent, total_bytes: file.size });
      try {
        return await post(queryFor(file, destination, offset), file.slice(offset), signal, onSent);
      } catch (error) {
        failure = error;
      }
      if (canResume(failure)) await pause();
    }
  } catch (error) {
    // The task of a cancelled or refused upload would wait for an hour, and block the name.
    if (signal.aborted || toApiError(error).code === 'invalid_argument')
      await lookUp()
        .then((status) => status && cancelTask(status.task))
        .catch(() => undefined);
    throw error;
  } finally {
    isSending = false;
    clearInterval(timer);
  }
}

function canResume(error: unknown): boolean {
  return isTransient(error) || toApiError(error).code === 'out_of_range';
}

/** The unfinished upload of this very file. A leader of release 0.2 keeps none. */
async function findUpload({ kind, name }: Destination, key: string) {
  try {
    const status = await ok(api.GET('/uploads/{kind}/{name}', { params: { path: { kind, name } } }));
    return status.resume_key === key ? status : undefined;
  } catch (error) {
    if (!['not_found', 'unimplemented'].includes(toApiError(error).code)) throw error;
  }
}

/** Uses XMLHttpRequest, because `fetch` does not report how much it has sent. */
function post(query: URLSearchParams, body: Blob, signal: AbortSignal, onSent: (bytes: number) => void) {
  return new Promise<Schema<'Volume'>>((resolve, reject) => {
    signal.throwIfAborted();
    const request = new XMLHttpRequest();
    request.open('POST', `${BASE}/upload?${query}`);
    request.responseType = 'json';
    for (const [header, value] of Object.entries({ ...CSRF, 'Content-Type': 'application/octet-stream' }))
      request.setRequestHeader(header, value);
    request.upload.onprogress = ({ loaded }) => onSent(loaded);
    request.onload = () =>
      [200, 202].includes(request.status)
        ? resolve(request.response as Schema<'Volume'>)
        : reject(errorFromBody(request.response));
    request.onerror = () =>
      reject(
        new ApiError(
          'unreachable',
          'The upload was interrupted.',
          'Check that the storage has free space, and upload it again.',
        ),
      );
    request.onabort = () => reject(cancellation());
    signal.addEventListener('abort', () => request.abort());
    request.send(body);
  });
}
