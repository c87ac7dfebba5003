// The VMs that may be imported, and what their plans mean for the review.

import type { ApiError } from '../../../api/error';
import type { Schema } from '../../../api/types';
import { duration } from '../../../format';

export type Plan = Schema<'VmImportPlan'>;

/** Something that the cluster makes a plan for: an import or a cutover. */
export interface Planned {
  /** Its latest plan, which may be older than `error`. */
  plan?: Plan;
  /** Why the latest request for its plan failed. */
  error?: ApiError;
}

export interface Candidate extends Planned {
  /** The position of its file. Two files can have the same name. */
  id: number;
  file: File;
  /** The name that the user has typed. */
  name?: string;
  /** Whether the user wants it imported, once nothing blocks it. */
  isWanted: boolean;
  /** The value of `name` in the latest request for its plan. */
  plannedName?: string;
}

export interface Blocker {
  message: string;
  remedy?: string;
}

const PRODUCTS: Record<string, string> = { vmware: 'VMware', proxmox: 'Proxmox VE', hyperv: 'Hyper-V' };
const VALID_NAME = /^[A-Za-z0-9][A-Za-z0-9-]{0,62}$/;

/** A file that is among the `known` keeps its name and its selection. */
export function candidatesOf(files: File[], known: Candidate[]): Candidate[] {
  return files.map((file, id) => {
    const old = known.find((it) => it.file === file);
    return { id, file, name: old && !hasInvalidName(old) ? old.name : undefined, isWanted: old?.isWanted ?? true };
  });
}

export function targetName({ name, plan }: Candidate): string {
  return name ?? plan?.name ?? '';
}

export function hasInvalidName({ name }: Candidate): boolean {
  return name !== undefined && !VALID_NAME.test(name);
}

/** Whether its plan is for another name. A name can be a blocker, so it needs a new one. */
export function isOutdated(candidate: Candidate): boolean {
  return candidate.name !== candidate.plannedName && !hasInvalidName(candidate);
}

export function blockersOf(candidate: Candidate): Blocker[] {
  if (hasInvalidName(candidate)) {
    const remedy = 'Use up to 63 letters, digits and hyphens, and begin with a letter or a digit.';
    return [{ message: 'This name is not valid.', remedy }];
  }
  return planBlockers(candidate);
}

export function planBlockers({ plan, error }: Planned): Blocker[] {
  if (error) return [error];
  if (!plan) return [{ message: 'It has no plan.' }];
  const blockers: Blocker[] = plan.blockers.map((message) => ({ message }));
  if (plan.method === 'upload') {
    blockers.push({
      // The cluster's remedy, after the semicolon, names an option of `bell`.
      message: plan.why_upload.replace(/; [^;]*--disk-dir.*/, '') || 'No node has found its disks.',
      remedy: 'The console uploads no disks. Correct the directory, or copy the disks to a place that a node can read.',
    });
  }
  return blockers;
}

export function isBlocked(candidate: Candidate): boolean {
  return blockersOf(candidate).length > 0;
}

export function isSelected(candidate: Candidate): boolean {
  return candidate.isWanted && !isBlocked(candidate);
}

/** The names that more than one of these VMs would get. */
export function sharedNames(candidates: Candidate[]): Set<string> {
  const seen = new Set<string>();
  const shared = new Set<string>();
  for (const name of candidates.map(targetName)) {
    if (name && seen.has(name)) shared.add(name);
    seen.add(name);
  }
  return shared;
}

/** The size of its disks as its guest sees them; undefined if no node has found them. */
export function diskBytes({ plan }: Candidate): number | undefined {
  if (!plan?.disks.length) return undefined;
  return plan.disks.reduce((sum, disk) => sum + disk.bytes, 0);
}

/** Takes the new plans, and keeps what the user has changed while they were fetched. */
export function withPlans(candidates: Candidate[], planned: Candidate[]): Candidate[] {
  const byId = new Map(planned.map((it) => [it.id, it]));
  return candidates.map((old) => {
    const { plan, error, plannedName } = byId.get(old.id) ?? old;
    return { ...old, plan, error, plannedName };
  });
}

export function productName(product: string): string {
  return PRODUCTS[product] ?? product;
}

export function downtimeOf({ plan }: Planned): string {
  return plan?.downtime_s == null ? '' : duration(Math.max(plan.downtime_s, 1) * 1000);
}
