import { api, ok } from '../../api/client';
import type { Task } from '../../api/types';
import { sentence } from '../../format';
import { taskTitle } from '../../parts/names';
import { canAnywhere } from '../../state/session';
import { toast } from '../../state/toasts';
import { Button, Confirm, openDialog } from '../../ui';

/** The kinds of task that can be cancelled, and the permissions that start them. The API checks the exact one. */
const PERMISSIONS: Record<string, string[]> = {
  migrate: ['vm.migrate'],
  save: ['vm.power'],
  checkpoint: ['vm.checkpoint'],
  'move-disk': ['storage.manage'],
  copy: ['vm.create', 'vm.checkpoint', 'volume.manage', 'storage.manage', 'backup.restore'],
  maintain: ['cluster.manage'],
  'cluster-shutdown': ['cluster.manage'],
  'cluster-start': ['cluster.manage'],
  'rotate-ca': ['access.manage'],
};

export function CancelButton({ task }: { task: Task }) {
  if (task.outcome !== 'running' || !PERMISSIONS[task.kind]?.some(canAnywhere)) return null;
  return (
    <Button icon="close" onClick={() => openDialog(<Cancel task={task} />)}>
      Cancel task…
    </Button>
  );
}

function Cancel({ task }: { task: Task }) {
  const cancel = async () => {
    const { note } = await ok(api.POST('/tasks/{id}/cancel', { params: { path: { id: task.id } }, body: {} }));
    toast(`Cancelling task ${task.id}. ${sentence(note)}`.trim());
  };
  return (
    <Confirm title={`Cancel task ${task.id}?`} action="Cancel task" onSubmit={cancel}>
      <p class="strong">{taskTitle(task)}</p>
      <p>The task cleans up and ends as failed. If that is not safe at its current step, the request is refused.</p>
    </Confirm>
  );
}
