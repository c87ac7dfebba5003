import { toApiError } from '../api/error';
import { sentence } from '../format';
import { refresh } from './live';
import { createStore } from './store';

export interface Toast {
  id: number;
  tone: 'ok' | 'warn' | 'error';
  text: string;
  detail?: string;
  /** The address of a file. */
  download?: string;
}

const SHOWN_MS = 5000;
const SHOWN_MAX = 4;

export const toasts = createStore<Toast[]>([]);
let lastId = 0;

function add(toast: Omit<Toast, 'id'>): number {
  toasts.set([...toasts.get(), { ...toast, id: ++lastId }].slice(-SHOWN_MAX));
  return lastId;
}

export function dismissToast(id: number): void {
  toasts.set(toasts.get().filter((it) => it.id !== id));
}

/** Reports a success, briefly. */
export function toast(text: string): void {
  const id = add({ tone: 'ok', text });
  setTimeout(() => dismissToast(id), SHOWN_MS);
}

/** Offers a file, until it is dismissed. */
export function toastDownload(text: string, download: string): void {
  add({ tone: 'ok', text, download });
}

/** Reports the notes of a request that succeeded, until they are dismissed. One toast has all, so that none is lost. */
export function toastWarnings(notes: string[]): void {
  if (notes.length > 0) add({ tone: 'warn', text: notes.map((it) => sentence(it).replace(/\.?$/, '.')).join(' ') });
}

/** Reports a failure, until it is dismissed. */
export function toastError(thrown: unknown, subject?: string): void {
  const { message, remedy } = toApiError(thrown);
  add({ tone: 'error', text: subject ?? message, detail: subject ? `${message} ${remedy}` : remedy });
}

/** Runs an action that needs no dialog, and reports how it ended. */
export function act(run: () => Promise<unknown>, success?: string): void {
  run()
    .then(() => {
      if (success) toast(success);
    }, toastError)
    .finally(refresh);
}
