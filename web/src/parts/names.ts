import type { Task, Vm } from '../api/types';
import { sentence } from '../format';

export function nameOf(vm: Vm): string {
  return vm.spec?.name ?? vm.id;
}

const TASK_KINDS: Record<string, string> = {
  shutdown: 'Shut down',
  failover: 'Fail over',
  settle: 'Clean up after',
  discard: 'Discard the state of',
  plug: 'Hotplug devices of',
  'delete-checkpoint': 'Delete a checkpoint of',
  'move-disk': 'Move a disk of',
  protect: 'Make a standby of',
  maintain: 'Rolling maintenance',
  'cluster-shutdown': 'Cluster shutdown',
  'cluster-start': 'Cluster start',
  'rotate-ca': 'CA rotation',
};

/** The values of a task's `operation`. */
export const OPERATIONS: Record<string, string> = {
  create: 'Create a VM',
  clone: 'Clone a VM',
  'create-disk': 'Create a disk',
  'disk-checkpoint': 'Take a disk checkpoint',
  revert: 'Revert to a disk checkpoint',
  'move-disk': 'Move disks',
  protect: 'Make a standby',
  'move-storage': 'Move the default storage',
  'add-lun': 'Add a LUN',
  'add-ceph-disk': 'Add a disk to Ceph',
  'remove-ceph-disk': 'Remove a disk from Ceph',
  reboot: 'Reboot or reset a VM',
  upload: 'Upload',
  import: 'Import',
  export: 'Export a VM',
  download: 'Download',
  validate: 'Live validation',
  backup: 'Back up',
  'restore-backup': 'Restore a backup',
  verify: 'Verify backups',
  prune: 'Prune backups',
  'copy-backups': 'Copy backups',
  'test-restore': 'Test a restore',
  'delete-backup': 'Delete a backup',
  switchover: 'Site switchover',
  'site-failover': 'Site failover',
  'recovery-test': 'Recovery test',
  'recovery-plan': 'Recovery plan',
};

/** The API reports a cancelled task as failed, and one with a failed step as done. */
export function taskOutcome(task: Task): string {
  const { outcome, cancelled, warning } = task;
  if (isWaiting(task)) return 'waiting';
  return cancelled ? 'cancelled' : warning ? 'warning' : outcome;
}

/** Whether it only holds a warm import's complete copy, which it may do for days. */
export function isWaiting({ warm_copy }: Task): boolean {
  return warm_copy === 'waiting';
}

export function taskTitle({ kind, operation, vm_name, subject }: Task): string {
  if (operation || kind === 'copy') return sentence(subject);
  return `${TASK_KINDS[kind] ?? sentence(kind)} ${vm_name}`.trim();
}

/** What each kind of fence proof says about the previous runner. */
export const PROOFS: Record<string, string> = {
  released: 'The previous node released the VM.',
  'handed-over': 'The previous node saved the VM and handed it over.',
  rebooted: 'The previous node has rebooted.',
  storage: 'The previous node no longer holds its lock on the shared storage.',
  power: 'The fence device has powered the previous node off.',
  watchdog: 'The watchdog of the previous node has reset it.',
  operator: 'An operator confirmed that the previous node is off.',
};
