// The requests that plan and begin the imports.

import { api, ok } from '../../../api/client';
import { ApiError, toApiError } from '../../../api/error';
import { retrying } from '../../../api/task';
import type { Schema } from '../../../api/types';
import { toHex } from '../../../format';
import { forEachNamed } from '../bulk';
import { targetName, type Candidate } from './candidates';
import { networksOf, UNNAMED, type Mapping } from './networks';
import { directoriesFor, type Source } from './source';

/** Each plan runs a data mover on a node. */
const PLANS_AT_ONCE = 2;
/** An error with one of these fields or codes would be the same for every VM. */
const COMMON_FIELDS = ['directories', 'storage', 'pool'];
const COMMON_CODES = ['unauthenticated', 'permission_denied', 'unimplemented'];

export interface Settings {
  source: Source;
  mapping: Mapping;
}

/** The file is sent as it is, because only the cluster knows the encodings of each product. */
async function requestFor(candidate: Candidate, { source, mapping }: Settings) {
  const { file, name } = candidate;
  const { adopt, storage, pool, start } = source;
  const directories = directoriesFor(file.name, source.directories);
  const contents = await file.arrayBuffer().catch(() => {
    throw new ApiError('invalid_argument', 'Its file has changed, or cannot be read.', 'Choose the files again.');
  });
  const description = toHex(new Uint8Array(contents));
  return {
    source: { file_name: file.name, description, directories, networks: networksOf(candidate, mapping), adopt },
    name,
    storage,
    vm: { pool, start, network: mapping.get(UNNAMED) },
  } satisfies Schema<'VmImportRequestInput'>;
}

async function plan(candidate: Candidate, settings: Settings, signal: AbortSignal): Promise<Candidate> {
  const asked = { ...candidate, plannedName: candidate.name, error: undefined };
  try {
    const body = await requestFor(candidate, settings);
    return { ...asked, plan: await ok(api.POST('/vm-import-plan', { body, signal })) };
  } catch (thrown) {
    const error = toApiError(thrown);
    if (signal.aborted || error.outage || error.code === 'rate_limited') throw thrown;
    return { ...asked, error };
  }
}

/** Whether an error is about what all VMs share. */
export function isCommon(error: ApiError): boolean {
  return COMMON_CODES.includes(error.code) || COMMON_FIELDS.some((it) => error.blames(it));
}

/** Gives each VM a plan or an error, and waits through an outage. It ends early if `onPlanned` throws. */
export async function fetchPlans(
  candidates: Candidate[],
  settings: Settings,
  signal: AbortSignal,
  onPlanned: (candidate: Candidate) => void,
): Promise<void> {
  const waiting = [...candidates];
  const work = async () => {
    for (;;) {
      const candidate = waiting.shift();
      if (!candidate) return;
      const planned = await retrying(signal, () => plan(candidate, settings, signal));
      signal.throwIfAborted();
      onPlanned(planned);
    }
  };
  await Promise.all(Array.from({ length: PLANS_AT_ONCE }, work));
}

/** Begins a task for each VM. Only those in `mayMove` may take the disks away from their source. */
export function startImports(candidates: Candidate[], settings: Settings, mayMove: Candidate[]): Promise<void> {
  const run = async (candidate: Candidate, signal: AbortSignal) => {
    const request = await requestFor(candidate, settings);
    const source = mayMove.includes(candidate) ? { ...request.source, moves_files: true } : request.source;
    const body = { ...request, source, name: targetName(candidate), detach: true };
    return ok(api.POST('/vm-import', { body, signal }));
  };
  return forEachNamed({ action: 'Import', vms: candidates, run }, targetName);
}
