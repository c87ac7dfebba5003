// The requests that plan and begin the cutovers.

import { api, ok } from '../../api/client';
import { beginTasks } from '../vms/import/begin';
import { withPlan, type Planner } from '../vms/import/planning';
import { readDescription } from '../vms/import/requests';
import { directoriesFor } from '../vms/import/source';
import type { Cutover, Options } from './cutovers';

async function requestFor({ copy, file }: Cutover, { directories, compare, drivers, networks, start }: Options) {
  return {
    params: { path: { name: copy.name } },
    body: {
      warm_task: copy.task,
      description: await readDescription(file),
      directories: directoriesFor(copy.file_name, directories),
      compare,
      convert: drivers === 'convert',
      skips_conversion: drivers === 'no-convert',
      networks,
      start,
    },
  };
}

export function cutoverPlanner(options: Options): Planner<Cutover> {
  return {
    commonFields: ['directories', 'networks'],
    plan: (cutover, signal) =>
      withPlan(cutover, signal, async () =>
        ok(api.POST('/warm-imports/{name}/cutover-plan', { ...(await requestFor(cutover, options)), signal })),
      ),
  };
}

/** Begins a task for each VM. The user must have confirmed that the sources are off where the plans ask for that. */
export function startCutovers(cutovers: Cutover[], options: Options): Promise<void> {
  const run = async (cutover: Cutover, signal: AbortSignal) => {
    const { params, body } = await requestFor(cutover, options);
    const confirmed = { ...body, is_off: cutover.plan?.may_run_unnoticed, detach: true };
    return ok(api.POST('/warm-imports/{name}/cutover', { params, body: confirmed, signal }));
  };
  return beginTasks('Cut over', cutovers, (it) => it.copy.name, run);
}
