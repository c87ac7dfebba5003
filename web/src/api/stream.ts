import { BASE, CSRF, send } from './client';
import { ApiError, errorFromBody } from './error';
import type { Schema } from './types';

/** Yields the messages of a streaming operation. `path` is below `/api/v1`, with its values already encoded. */
export async function* stream<T = Schema<'WorkProgress'>>(
  method: 'GET' | 'POST' | 'DELETE',
  path: string,
  { body, signal }: { body?: unknown; signal?: AbortSignal } = {},
): AsyncGenerator<T, void> {
  const headers = { ...CSRF, Accept: 'text/event-stream', 'Content-Type': 'application/json' };
  const json = method === 'POST' ? JSON.stringify(body ?? {}) : undefined;
  const response = await send(new Request(BASE + path, { method, headers, body: json, signal }));
  for await (const block of blocks(response)) {
    const event = field(block, 'event');
    const data = field(block, 'data');
    if (event === 'end') return;
    if (event === 'error') throw errorFromBody(JSON.parse(data));
    if (data) yield JSON.parse(data) as T;
  }
  signal?.throwIfAborted();
  throw new ApiError('unreachable', 'The connection to the controller broke.', 'Check the result before you retry.');
}

/** Splits server-sent events at their blank lines. A broken connection ends them. */
async function* blocks(response: Response): AsyncGenerator<string, void> {
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  try {
    for (;;) {
      const chunk = await reader?.read().catch(() => undefined);
      if (!chunk || chunk.done) return;
      const parts = (rest + chunk.value).split('\n\n');
      rest = parts.pop() ?? '';
      yield* parts;
    }
  } finally {
    reader?.cancel().catch(() => undefined);
  }
}

function field(block: string, name: string): string {
  return block
    .split('\n')
    .filter((line) => line.startsWith(`${name}:`))
    .map((line) => line.slice(name.length + 1).trim())
    .join('\n');
}
