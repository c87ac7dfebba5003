import { cancelTask } from '../api/task';
import type { Permission, Task } from '../api/types';
import { sentence } from '../format';
import { canAnywhere } from '../state/session';
import { toast } from '../state/toasts';
import { Button, Confirm, openDialog } from '../ui';
import { taskTitle } from './names';

/** The kinds of task that can be cancelled, and the permissions that start them. The API checks the exact one. */
const PERMISSIONS: Record<string, Permission[]> = {
  migrate: ['vm.migrate'],
  save: ['vm.power'],
  checkpoint: ['vm.checkpoint'],
  'move-disk': ['storage.manage'],
  copy: ['vm.create', 'vm.checkpoint', 'volume.manage', 'storage.manage', 'backup.restore'],
  upload: ['volume.manage'],
  download: ['vm.export'],
  import: ['volume.fetch', 'vm.create'],
  export: ['vm.export'],
  reboot: ['vm.power'],
  validate: ['node.maintain'],
  'add-lun': ['cluster.manage'],
  'remove-ceph-disk': ['cluster.manage'],
  backup: ['backup.run'],
  verify: ['backup.run'],
  prune: ['backup.manage'],
  'copy-backups': ['backup.manage'],
  'test-restore': ['backup.restore'],
  'delete-backup': ['backup.manage'],
  switchover: ['dr.run'],
  'site-failover': ['dr.run'],
  'recovery-test': ['dr.test'],
  'recovery-plan': ['dr.test'],
  maintain: ['cluster.manage'],
  'cluster-shutdown': ['cluster.manage'],
  'cluster-start': ['cluster.manage'],
  'rotate-ca': ['access.manage'],
};

export function canCancel({ outcome, kind }: Task): boolean {
  return outcome === 'running' && !!PERMISSIONS[kind]?.some(canAnywhere);
}

/** `small` is for a row of a list. */
export function CancelButton({ task, small }: { task: Task; small?: boolean }) {
  if (!canCancel(task)) return null;
  const ask = () => openDialog(<Cancel task={task} />);
  return small ? (
    <Button small kind="quiet" onClick={ask}>
      Cancel…
    </Button>
  ) : (
    <Button icon="close" onClick={ask}>
      Cancel task…
    </Button>
  );
}

function Cancel({ task }: { task: Task }) {
  const cancel = async () => {
    const { note } = await cancelTask(task.id);
    toast(`Cancelling task ${task.id}. ${sentence(note)}`.trim());
  };
  return (
    <Confirm title={`Cancel task ${task.id}?`} action="Cancel task" onSubmit={cancel}>
      <p class="strong">{taskTitle(task)}</p>
      {task.warm_copy && <p>This deletes the copy of the VM's disks.</p>}
      <p>The task cleans up and ends. If that is not safe at its current step, the request is refused.</p>
    </Confirm>
  );
}
