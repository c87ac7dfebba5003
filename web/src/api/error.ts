/** A refusal by the API, or a failure to reach it (the code `unreachable`). */
export class ApiError extends Error {
  constructor(
    readonly code: string,
    message: string,
    readonly remedy = '',
    /** The field of the request that is wrong: its path, or the end of that. */
    readonly field = '',
  ) {
    super(message);
  }

  /** Whether the cluster as a whole cannot answer. The banner reports this. */
  get outage(): boolean {
    return this.code === 'unreachable' || this.code === 'no_quorum';
  }

  /** Whether `field` is a part of the wrong field's path, such as `gate` or `0.gate`. A leading dot means its start. */
  blames(field: string): boolean {
    const path = `.${this.field}.`;
    return field.startsWith('.') ? path.startsWith(`${field}.`) : path.includes(`.${field}.`);
  }
}

export function unreachable(method = 'GET'): ApiError {
  const remedy =
    method === 'GET'
      ? 'Wait, or use another controller.'
      : 'The request may have taken effect; check before you repeat it.';
  return new ApiError('unreachable', 'This controller does not answer.', remedy);
}

/** Reads the API's error body. */
export function errorFromBody(body: unknown, fallback = 'The request failed.'): ApiError {
  const error = (body as { error?: Partial<Record<'code' | 'message' | 'remedy' | 'field', string>> } | null)?.error;
  if (error?.code === 'etag_mismatch') {
    return new ApiError(error.code, 'This has changed since you opened it.', 'Close the dialog, and open it again.');
  }
  return new ApiError(error?.code ?? 'unknown', error?.message ?? fallback, error?.remedy, error?.field);
}

export function toApiError(error: unknown): ApiError {
  if (error instanceof ApiError) return error;
  return new ApiError('unknown', error instanceof Error ? error.message : String(error));
}
