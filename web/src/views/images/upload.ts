import { BASE, CSRF } from '../../api/client';
import { ApiError, errorFromBody } from '../../api/error';
import { toHex } from '../../format';
import type { Progress } from '../../state/work';

/** The first bytes of formats that would not boot if they were taken for a raw disk, in hexadecimal. */
const SIGNATURES = {
  qcow2: '514649fb',
  VHDX: toHex('vhdxfile'),
  VHD: toHex('conectix'),
  VMDK: toHex('KDMV'),
  gzip: '1f8b08',
  xz: 'fd377a585a00',
  zstd: '28b52ffd',
  zip: '504b0304',
};

export async function checkRaw(file: File): Promise<void> {
  if (file.size === 0) throw new ApiError('invalid_argument', 'The file is empty.', 'Choose a raw disk image.');
  const head = toHex(new Uint8Array(await file.slice(0, 8).arrayBuffer()));
  const [format] = Object.entries(SIGNATURES).find(([, signature]) => head.startsWith(signature)) ?? [];
  if (format)
    throw new ApiError(
      'invalid_argument',
      `This file is in the ${format} format, and not a raw disk.`,
      'Unpack or convert it first, or add it with bell image import.',
    );
}

/** Uses XMLHttpRequest, because `fetch` does not report how much it has sent. */
export function upload(
  file: File,
  target: { name: string; storage: string },
  signal: AbortSignal,
  report: (progress: Progress) => void,
): Promise<void> {
  return new Promise((resolve, reject) => {
    const request = new XMLHttpRequest();
    request.open('POST', `${BASE}/upload?${new URLSearchParams({ kind: 'image', ...target, source: file.name })}`);
    request.responseType = 'json';
    for (const [name, value] of Object.entries({ ...CSRF, 'Content-Type': 'application/octet-stream' }))
      request.setRequestHeader(name, value);
    request.upload.onprogress = ({ loaded }) => report({ step: 'uploading', bytes: loaded, total_bytes: file.size });
    request.onload = () => (request.status === 200 ? resolve() : reject(errorFromBody(request.response)));
    request.onerror = () =>
      reject(
        new ApiError(
          'unreachable',
          'The upload was interrupted.',
          'Check the free space of the storage, and upload the file again.',
        ),
      );
    request.onabort = () => reject(new DOMException('The upload was cancelled.', 'AbortError'));
    signal.addEventListener('abort', () => request.abort());
    request.send(file);
  });
}
