import { isCancellation, recoverResult, type Report } from '../../../api/task';
import type { Schema } from '../../../api/types';
import { toast, toastError, toastWarnings } from '../../../state/toasts';
import { runWork } from '../../../state/work';
import { forEachNamed } from '../bulk';

/** Begins a detached task for each VM, and tells how they end if this tab is still open then. */
export async function beginTasks<Item>(
  action: string,
  vms: Item[],
  name: (vm: Item) => string,
  run: (vm: Item, signal: AbortSignal) => Promise<{ task: number }>,
): Promise<void> {
  const [only] = vms;
  if (!only || vms.length > 1) return forEachNamed({ action, vms, run }, name);
  const { task } = await run(only, new AbortController().signal);
  const follow = async (signal: AbortSignal, report: Report) => {
    report({ task });
    const result = (await recoverResult(task, undefined, signal, report)) as Schema<'WorkProgress'> | undefined;
    toast(`${action}: done for ${name(only)}`);
    toastWarnings(result?.notes ?? []);
  };
  const title = `${action}: ${name(only)}`;
  runWork(title, follow).catch((error: unknown) => isCancellation(error) || toastError(error, `${title} failed`));
}
