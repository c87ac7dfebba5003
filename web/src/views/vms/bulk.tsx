// One action on several VMs. The cluster gets one request for each, so each VM succeeds or fails by itself.

import { ApiError, toApiError } from '../../api/error';
import { isCancellation, retrying, type Report } from '../../api/task';
import type { Vm } from '../../api/types';
import { count, plural, sentence } from '../../format';
import { nameOf } from '../../parts/names';
import { compareNames } from '../../search';
import { toast } from '../../state/toasts';
import { runWork } from '../../state/work';
import { Dialog, Notice, openDialog, Table } from '../../ui';
import { finished } from './requests';

const PARALLEL = 4;
/** The least time for each request. It leaves half of the default rate limit to the views. */
const REQUEST_MS = 160;
const NAMES_SHOWN = 8;

export interface Bulk<Item = Vm> {
  /** What is done, such as `Start`. */
  action: string;
  vms: Item[];
  /**
   * The request for one VM. If its reply names a task, that task decides the outcome. Long work calls `accepted` once
   * it has begun.
   */
  run: (vm: Item, signal: AbortSignal, accepted: () => void) => Promise<{ task?: number } | void>;
  /** The fields that the user has typed for all VMs. If the first request finds one invalid, no other is sent. */
  typed?: string[];
  /** For requests that depend on each other. */
  inTurn?: boolean;
  /** Runs after the last request, whatever the outcome. */
  afterwards?: () => void;
}

interface Failure {
  vm: string;
  error: ApiError;
}

/**
 * For one VM, resolves or rejects with its request. Several become work in the task panel, which is done only if all
 * have succeeded, and otherwise ends with a list of those that have not.
 */
export function forEach(bulk: Bulk): Promise<void> {
  return forEachNamed(bulk, nameOf);
}

/** Like `forEach`, for VMs that do not exist yet. */
export async function forEachNamed<Item>(bulk: Bulk<Item>, name: (vm: Item) => string): Promise<void> {
  const { action, vms, run, afterwards } = bulk;
  if (vms.length === 1 && vms[0]) {
    await run(vms[0], new AbortController().signal, ignore);
    return afterwards?.();
  }
  const begun = await beginFirst(bulk);
  const subject = plural(vms.length, 'VM');
  const title = `${action}: ${subject}`;
  const work = async (signal: AbortSignal, report: Report) => {
    const failures = await runAll(begun, name, signal, report);
    afterwards?.();
    if (failures.length === 0) return toast(`${action}: done for ${subject}`);
    openDialog(<Failures title={title} failures={failures} total={vms.length} />);
    signal.throwIfAborted();
    throw new ApiError('partly', `not done for ${count(failures.length)} of ${subject}`);
  };
  // The task panel and the dialog have told of the failure.
  runWork(title, work).catch(ignore);
}

function ignore(): void {}

/** Sends the first request alone, and rejects if a typed field is invalid. The result does not send it again. */
async function beginFirst<Item>(bulk: Bulk<Item>): Promise<Bulk<Item>> {
  const { vms, run, typed } = bulk;
  const first = vms[0];
  if (!typed || !first) return bulk;
  const abort = new AbortController();
  let onAccepted = ignore;
  const accepted = new Promise<void>((resolve) => (onAccepted = resolve));
  const reply = run(first, abort.signal, onAccepted);
  try {
    await Promise.race([reply, accepted]);
  } catch (thrown) {
    const error = toApiError(thrown);
    if (error.code === 'invalid_argument' && typed.some((it) => error.blames(it))) throw error;
  }
  const runOnce: typeof run = (vm, signal) => {
    if (vm !== first) return run(vm, signal, ignore);
    signal.addEventListener('abort', () => abort.abort());
    return reply;
  };
  return { ...bulk, run: runOnce };
}

async function runAll<Item>(
  { vms, run, inTurn }: Bulk<Item>,
  name: (vm: Item) => string,
  signal: AbortSignal,
  report: Report,
): Promise<Failure[]> {
  const waiting = [...vms];
  const failures: Failure[] = [];
  let ended = 0;
  let hasOutage = false;
  // Tasks are followed one by one, beside the requests, so that a slow guest delays no other VM.
  let tasks = Promise.resolve();

  const end = (vm: Item, thrown?: unknown) => {
    if (thrown) failures.push({ vm: name(vm), error: errorOf(thrown) });
    const failed = failures.length > 0 ? `, ${count(failures.length)} failed` : '';
    report({ step: `${count(++ended)} of ${count(vms.length)}${failed}` });
  };
  const follow = async (vm: Item, task: number) => {
    try {
      await retrying(signal, () => finished(Promise.resolve({ task }), signal));
      end(vm);
    } catch (thrown) {
      // The cluster keeps only the latest tasks that have ended.
      const isForgotten = toApiError(thrown).code === 'not_found';
      end(
        vm,
        isForgotten ? new ApiError('outcome_unknown', 'its task ended too long ago', 'Check its state.') : thrown,
      );
    }
  };
  const send = async (vm: Item) => {
    try {
      const task = (await run(vm, signal, ignore))?.task;
      if (task) tasks = tasks.then(() => follow(vm, task));
      else end(vm);
    } catch (thrown) {
      hasOutage ||= toApiError(thrown).outage;
      end(vm, thrown);
    }
  };
  const work = async () => {
    while (!signal.aborted && !hasOutage) {
      const vm = waiting.shift();
      if (!vm) return;
      await Promise.all([send(vm), new Promise((resolve) => setTimeout(resolve, REQUEST_MS))]);
    }
  };

  report({ step: `0 of ${count(vms.length)}` });
  await Promise.all(Array.from({ length: inTurn ? 1 : PARALLEL }, work));
  await tasks;
  const why = hasOutage ? 'the cluster did not answer' : 'you cancelled';
  for (const vm of waiting) end(vm, new ApiError('aborted', `not tried, because ${why}`));
  return failures.sort((a, b) => compareNames(a.vm, b.vm));
}

function errorOf(thrown: unknown): ApiError {
  if (!isCancellation(thrown)) return toApiError(thrown);
  return new ApiError('outcome_unknown', 'it had begun before the cancellation', 'Its task shows how it ended.');
}

function Failures({ title, failures, total }: { title: string; failures: Failure[]; total: number }) {
  const done = total - failures.length;
  const isCertain = !failures.some(({ error }) => ['outcome_unknown', 'unreachable'].includes(error.code));
  const outcome = isCertain ? 'Not done' : 'Not done or not confirmed';
  return (
    <Dialog wide title={title}>
      <Notice tone="error" title={`${outcome} for ${count(failures.length)} of ${plural(total, 'VM')}`}>
        {done > 0 && `It is done for the other ${done === 1 ? 'one' : count(done)}.`}
      </Notice>
      <Table
        label="Failures"
        rows={failures}
        size={10}
        columns={[
          { title: 'VM', cell: (it) => <span class="strong">{it.vm}</span> },
          {
            title: 'Why',
            kind: 'text',
            cell: ({ error }) => [sentence(error.message), <small>{sentence(error.remedy)}</small>],
          },
        ]}
      />
    </Dialog>
  );
}

/** The first names, and how many follow. */
export function someOf(names: string[]): string {
  const rest = names.length - NAMES_SHOWN;
  return names.slice(0, NAMES_SHOWN).join(', ') + (rest > 0 ? ` and ${count(rest)} more` : '');
}

/** In a dialog about several VMs, says which they are. */
export function Names({ vms }: { vms: Vm[] }) {
  return vms.length > 1 ? <p class="muted">{someOf(vms.map(nameOf))}</p> : null;
}
