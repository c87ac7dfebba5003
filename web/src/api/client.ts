import createClient from 'openapi-fetch';
import { createStore } from '../state/store';
import { ApiError, errorFromBody, unreachable } from './error';
import { sortLists } from './order';
import type { paths } from './schema';

export const BASE = '/api/v1';
export const CSRF = { 'X-Bellwether-Csrf': '1' };

/** Counts the replies that said that there is no valid session. */
export const rejections = createStore(0);

/** For this long, a change is sent again while the cluster answers that it has not begun it. */
const ELECTION_MS = 5000;
const RETRY_INTERVAL_MS = 250;

/**
 * Like `fetch`, but every failure is thrown as an `ApiError`. A change waits for an election, which may be its own
 * doing: a leader that is to be removed hands over first. Views repeat their queries themselves.
 */
export async function send(request: Request): Promise<Response> {
  if (request.method === 'GET') return sendOnce(request);
  const body = await request.arrayBuffer();
  const deadline = performance.now() + ELECTION_MS;
  for (;;) {
    try {
      return await sendOnce(request, { body });
    } catch (error) {
      const wasNotBegun = error instanceof ApiError && error.code === 'no_quorum';
      if (!wasNotBegun || performance.now() > deadline) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_INTERVAL_MS));
  }
}

async function sendOnce(request: Request, init?: RequestInit): Promise<Response> {
  const response = await fetch(request, init).catch((error: unknown) => {
    throw request.signal.aborted ? error : unreachable(request.method);
  });
  if (response.ok) return response;
  const body: unknown = await response.json().catch(() => null);
  if (response.status === 401 && request.method === 'GET') rejections.set(rejections.get() + 1);
  throw errorFromBody(body, `The controller answered with status ${response.status}.`);
}

type Routes = { [Path in keyof paths as Path extends `${typeof BASE}${infer Rest}` ? Rest : never]: paths[Path] };

/** The typed REST client, with paths below `/api/v1`. Its calls throw an `ApiError` if they fail. */
export const api = createClient<Routes, 'application/json'>({ baseUrl: BASE, headers: CSRF, fetch: send });

/** The body of a reply, with its lists of named things in natural order. */
export async function ok<T>(call: Promise<{ data?: T; response?: Response }>): Promise<T> {
  const { data, response } = await call;
  sortLists(response?.url ?? '', data);
  return data as T;
}

/** The body of a reply, and the header that makes an edit fail if someone else has changed the resource since. */
export async function versioned<T>(call: Promise<{ data?: T; response: Response }>) {
  const { data, response } = await call;
  return { value: data as T, headers: { 'If-Match': response.headers.get('ETag') ?? '*' } };
}
