// The requests that plan and begin the imports.

import { api, ok } from '../../../api/client';
import { ApiError } from '../../../api/error';
import type { Schema } from '../../../api/types';
import { toHex } from '../../../format';
import { navigate } from '../../../state/router';
import { forEachNamed } from '../bulk';
import { beginTasks } from './begin';
import { targetName, type Candidate } from './candidates';
import { networksOf, UNNAMED, type Mapping } from './networks';
import { withPlan, type Planner } from './planning';
import { directoriesFor, type Source } from './source';

export interface Settings {
  source: Source;
  mapping: Mapping;
}

/** The file is sent as it is, because only the cluster knows the encodings of each product. */
export async function readDescription(file: File): Promise<string> {
  const contents = await file.arrayBuffer().catch(() => {
    throw new ApiError('invalid_argument', 'Its file has changed, or cannot be read.', 'Choose the files again.');
  });
  return toHex(new Uint8Array(contents));
}

async function requestFor(candidate: Candidate, { source, mapping }: Settings) {
  const { file, name } = candidate;
  const { method, storage, pool, tags, convert, start } = source;
  return {
    source: {
      file_name: file.name,
      description: await readDescription(file),
      directories: directoriesFor(file.name, source.directories),
      networks: networksOf(candidate, mapping),
      adopt: method === 'adopt',
      warm: method === 'warm',
      tags,
      convert,
      skips_nic_names: !source.keepsNicNames,
    },
    name,
    storage,
    vm: { pool, start, network: mapping.get(UNNAMED) },
  } satisfies Schema<'VmImportRequestInput'>;
}

export function importPlanner(settings: Settings): Planner<Candidate> {
  return {
    commonFields: ['directories', 'storage', 'pool', 'tags'],
    plan: (candidate, signal) =>
      withPlan({ ...candidate, plannedName: candidate.name }, signal, async () =>
        ok(api.POST('/vm-import-plan', { body: await requestFor(candidate, settings), signal })),
      ),
  };
}

/** Begins a task for each VM. The user must have confirmed what their plans ask for. */
export async function startImports(candidates: Candidate[], settings: Settings): Promise<void> {
  const run = async (candidate: Candidate, signal: AbortSignal) => {
    const request = await requestFor(candidate, settings);
    const { needs_confirmation: moves_files, may_run_unnoticed: is_off } = candidate.plan ?? {};
    const source = { ...request.source, moves_files, is_off };
    const body = { ...request, source, name: targetName(candidate), detach: true };
    return ok(api.POST('/vm-import', { body, signal }));
  };
  if (settings.source.method !== 'warm') return beginTasks('Import', candidates, targetName, run);
  // These tasks end only with their cutovers, so the list follows them instead.
  const begin = async (candidate: Candidate, signal: AbortSignal) => void (await run(candidate, signal));
  await forEachNamed({ action: 'Begin the warm copy', vms: candidates, run: begin }, targetName);
  navigate('/warm-imports');
}
