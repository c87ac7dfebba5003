// What follows from the state of a SAN LUN.

import type { LongRequest } from '../../api/task';
import type { Schema } from '../../api/types';
import { sentence } from '../../format';
import type { Tone } from '../../ui';

export type Lun = Schema<'Lun'>;
export type ServedLun = Schema<'StorageLun'>;

export interface Status {
  tone: Tone;
  text: string;
}

export interface Addition {
  name: string;
  /** Whether the default storage moves to the LUN, which then needs no name. */
  isDefault: boolean;
  network: string;
  erase: string;
}

export const STATES: Record<Lun['state'], Status> = {
  blank: { tone: 'neutral', text: 'Blank' },
  former_storage: { tone: 'info', text: 'Former storage' },
  has_data: { tone: 'warn', text: 'Has data' },
  storage: { tone: 'ok', text: 'In use' },
  unusable: { tone: 'error', text: 'Unusable' },
};

export const CONDITIONS: Record<ServedLun['condition'], Status> = {
  served: { tone: 'ok', text: 'Served' },
  moving: { tone: 'warn', text: 'Changing its server' },
  unavailable: { tone: 'error', text: 'Unavailable' },
};

/** What the badge of a storage says about its LUN; undefined if all is well. */
export function lunTrouble({ condition, problems, nodes }: ServedLun): Status | undefined {
  if (condition !== 'served') return CONDITIONS[condition];
  const hasPathDown = nodes.some((node) => node.paths.some((it) => !it.is_up));
  return problems.length > 0 || hasPathDown ? { tone: 'warn', text: 'Degraded' } : undefined;
}

export function pathsUp({ node, paths }: Schema<'LunNode'>): string {
  return `${node}: ${paths.filter((it) => it.is_up).length} of ${paths.length}`;
}

export function detailsOf({ state, detail }: Lun): string {
  if (state === 'former_storage') return `Adding it brings its files back${detail && `. It has ${detail}`}`;
  if (state === 'has_data') return `Found: ${detail}`;
  if (state === 'storage') return detail ? `Storage ${detail}` : 'Mounted without a storage';
  return sentence(detail);
}

/** Whether the nodes have mounted it for a storage that it did not get, as after a refused move of the default one. */
export function isOnlyMounted({ state, detail }: Lun): boolean {
  return state === 'storage' && !detail;
}

export function canAdd(lun: Lun): boolean {
  return lun.state === 'blank' || lun.state === 'former_storage' || lun.state === 'has_data' || isOnlyMounted(lun);
}

/** Whether the user has agreed to lose the LUN's data, if it has any. */
export function isConfirmed({ state, wwid }: Lun, erase: string): boolean {
  return state !== 'has_data' || erase.trim() === wwid;
}

export function addRequest({ state, wwid }: Lun, values: Addition): LongRequest {
  const erase = state === 'has_data' ? values.erase.trim() : '';
  const body = { name: values.isDefault ? '' : values.name, wwid, network: values.network.trim(), erase };
  return { route: '/luns', body, isLasting: true };
}
