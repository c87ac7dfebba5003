import { api, BASE, CSRF, ok } from '../../api/client';
import { ApiError, errorFromBody, toApiError } from '../../api/error';
import { cancellation, cancelTask, isTransient, pause, recoverResult, retrying, type Report } from '../../api/task';

const SECTOR_BYTES = 512;
/** How many attempts in a row may reach the cluster and store nothing more. */
const STALLS_MAX = 5;
const LOOKUP_INTERVAL_MS = 1000;
/** A key has at most 256 bytes, and a character up to four. */
const KEY_NAME_CHARS_MAX = 54;

/** Uploads an image, or the rest of it if an upload of the same file was interrupted. */
export async function upload(
  file: File,
  { name, storage, raw }: { name: string; storage: string; raw: boolean },
  signal: AbortSignal,
  report: Report,
): Promise<void> {
  const resume_key = `${[...file.name].slice(0, KEY_NAME_CHARS_MAX).join('')}:${file.size}:${file.lastModified}`;
  const bytes = Math.ceil(file.size / SECTOR_BYTES) * SECTOR_BYTES;
  const header = { kind: 'image', name, storage, source: file.name, format: raw ? 'raw' : '', resume_key };
  let task = 0;
  const lookUp = async () => {
    const status = await findUpload(name, resume_key);
    if (status) report({ task: (task = status.task) });
    return status;
  };
  // Only the status names the task, and it exists only once the first request is under way.
  const timer = setInterval(() => void (task || lookUp().catch(() => undefined)), LOOKUP_INTERVAL_MS);
  try {
    let failure: unknown;
    for (let stored = 0, stalls = 0; ; stalls++) {
      const status = await retrying(signal, lookUp);
      if (task && !status) return void (await recoverResult(task, failure, signal, report));
      const offset = status?.offset ?? 0;
      if (offset > stored) [stored, stalls] = [offset, 0];
      if (stalls === STALLS_MAX || (failure && !canResume(failure))) throw failure;
      const query = new URLSearchParams({ ...header, bytes: `${bytes}`, offset: `${offset}` });
      const onSent = (sent: number) => report({ step: 'uploading', bytes: offset + sent, total_bytes: file.size });
      try {
        return await post(query, file.slice(offset), signal, onSent);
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
    clearInterval(timer);
  }
}

function canResume(error: unknown): boolean {
  return isTransient(error) || toApiError(error).code === 'out_of_range';
}

/** The unfinished upload of this very file. A leader of release 0.2 keeps none. */
async function findUpload(name: string, key: string) {
  try {
    const status = await ok(api.GET('/uploads/{kind}/{name}', { params: { path: { kind: 'image', name } } }));
    return status.resume_key === key ? status : undefined;
  } catch (error) {
    if (!['not_found', 'unimplemented'].includes(toApiError(error).code)) throw error;
  }
}

/** Uses XMLHttpRequest, because `fetch` does not report how much it has sent. */
function post(query: URLSearchParams, body: Blob, signal: AbortSignal, onSent: (bytes: number) => void): Promise<void> {
  return new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const request = new XMLHttpRequest();
    request.open('POST', `${BASE}/upload?${query}`);
    request.responseType = 'json';
    for (const [header, value] of Object.entries({ ...CSRF, 'Content-Type': 'application/octet-stream' }))
      request.setRequestHeader(header, value);
    request.upload.onprogress = ({ loaded }) => onSent(loaded);
    request.onload = () => (request.status === 200 ? resolve() : reject(errorFromBody(request.response)));
    request.onerror = () =>
      reject(
        new ApiError(
          'unreachable',
          'The upload was interrupted.',
          'Check that the file is a raw disk or an ISO and that the storage has free space, and upload it again.',
        ),
      );
    request.onabort = () => reject(cancellation());
    signal.addEventListener('abort', () => request.abort());
    request.send(body);
  });
}
