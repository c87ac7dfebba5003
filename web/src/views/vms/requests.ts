import { api, ok } from '../../api/client';
import { ApiError } from '../../api/error';
import type { Schema, Vm } from '../../api/types';
import { plural } from '../../format';
import { nameOf } from '../../parts/names';
import { toastWarnings } from '../../state/toasts';

/** A VM as the user saw it. An edit with these headers fails if the VM has changed since. */
export interface Seen {
  vm: Vm;
  headers: { 'If-Match': string };
}

export const inState =
  (...states: string[]) =>
  (vm: Vm) =>
    states.includes(vm.state);
export const isOff = inState('stopped', 'failed');
export const isUp = inState('running', 'paused');

/** By its ID, because another VM may have taken the name since the user chose this one. */
export function about(vm: Vm) {
  return { params: { path: { vm: vm.id } } };
}

export function subject(vms: Vm[]): string {
  return vms.length === 1 && vms[0] ? nameOf(vms[0]) : plural(vms.length, 'VM');
}

export function unchanged({ vm, headers }: Seen) {
  return { ...about(vm), headers };
}

/** The fields of `next` that differ from `old`. */
export function changed<Values extends object>(old: Values, next: Values): Partial<Values> {
  const differs = ([key, value]: [string, unknown]) =>
    JSON.stringify(value) !== JSON.stringify(old[key as keyof Values]);
  return Object.fromEntries(Object.entries(next).filter(differs)) as Partial<Values>;
}

/** Shows the warnings about a change of settings. */
export async function showNotes(call: Promise<{ data?: { notes: string[] } }>): Promise<void> {
  toastWarnings((await ok(call)).notes);
}

/** Waits for the task that a reply names, if it names one. A task with a failed step counts as failed. */
export async function finished(reply: Promise<{ task: number }>, signal?: AbortSignal): Promise<void> {
  const { task: id } = await reply;
  if (!id) return;
  const { error, warning } = await ok(api.GET('/tasks/{id}/wait', { params: { path: { id } }, signal }));
  if (error || warning) throw new ApiError('failed_precondition', error || warning);
}

export async function deleteCheckpoint(vm: Vm, { name, disks_only }: Vm['checkpoints'][number]): Promise<void> {
  const params = { path: { vm: vm.id, name } };
  if (disks_only) await api.DELETE('/vms/{vm}/disk-checkpoints/{name}', { params });
  else await finished(ok(api.DELETE('/vms/{vm}/checkpoints/{name}', { params })));
}

export function changeHardware(seen: Seen, hardware: Schema<'HardwareChangesInput'>) {
  return api.PATCH('/vms/{vm}', { ...unchanged(seen), body: { hardware } });
}
