import { api, ok } from '../api/client';
import type { Task } from '../api/types';
import { bytes, duration, quoted, sentence } from '../format';
import { recentTasks } from '../state/live';
import { useQuery } from '../state/query';
import { useStore } from '../state/store';
import { Empty, Meter, Table, Time } from '../ui';
import { canCancel, CancelButton } from './cancel';
import { isWaiting, taskOutcome, taskTitle } from './names';
import { allPages } from './paging';
import { Outcome, Route } from './states';

/** A task's progress changes without a change in the cluster. */
export const PROGRESS_MS = 2000;

/** The tasks that match `FIELD=VALUE` filters, the newest first. */
export function useTasks(filter: string[], isWanted = true) {
  const { running } = useStore(recentTasks);
  const page = (page_token: string) => ok(api.GET('/tasks', { params: { query: { all: true, filter, page_token } } }));
  const load = async () => (await allPages(page)).flatMap((it) => it.tasks).sort((a, b) => b.id - a.id);
  return useQuery(isWanted && load, filter, { keep: true, everyMs: running ? PROGRESS_MS : undefined });
}

/** How far a task is, or how it ended, in a few words. */
export function taskProgress(task: Task): string {
  const { outcome, error, warning, step, operation, activity, measures, fence_proof } = task;
  if (warning) return sentence(warning);
  if (outcome === 'failed') return quoted(error);
  if (isWaiting(task)) return sentence(activity);
  if (outcome === 'running') {
    const copied = measures.disk_bytes ?? measures.precopy_bytes;
    const total = measures.disk_total_bytes;
    if (operation) return sentence(activity || 'working') + (total ? `, ${bytes(copied ?? 0)} of ${bytes(total)}` : '');
    return `Step: ${step}` + (copied ? `, ${bytes(copied)} copied` : '');
  }
  if (measures.outage_us !== undefined) return `Downtime ${duration(measures.outage_us / 1000)}`;
  return fence_proof && fence_proof !== 'released' ? `Fence proof: ${fence_proof}` : '';
}

export function hasMeter(task: Task): boolean {
  return taskOutcome(task) === 'running' && !!task.measures.disk_total_bytes;
}

export function TaskMeter({ task }: { task: Task }) {
  const { disk_bytes = 0, disk_total_bytes = 0 } = task.measures;
  return hasMeter(task) ? (
    <Meter label={taskTitle(task)} value={disk_bytes} max={disk_total_bytes} tone="info" />
  ) : null;
}

export function TaskTable({ tasks, size }: { tasks: Task[]; size: number }) {
  return (
    <Table
      label="Tasks"
      rows={tasks}
      size={size}
      rowKey={(task) => task.id}
      empty={
        <Empty icon="task" title="No tasks">
          Starts, migrations, failovers, copies and backups appear here, each with its timeline.
        </Empty>
      }
      columns={[
        {
          title: 'Task',
          cell: (task) => (
            <a class="strong" href={`/tasks/${task.id}`}>
              {taskTitle(task)}
            </a>
          ),
        },
        { title: 'Outcome', cell: (task) => <Outcome outcome={taskOutcome(task)} /> },
        tasks.some((task) => task.source || task.destination) && {
          title: 'Nodes',
          cell: (task) => <Route from={task.source} to={task.destination} />,
        },
        tasks.some(hasMeter) && { title: 'Progress', cell: (task) => <TaskMeter task={task} /> },
        { title: 'Details', kind: 'text', cell: taskProgress },
        { title: 'Requested by', cell: (task) => task.requested_by },
        { title: 'Started', cell: (task) => <Time ms={task.created_at_ms} /> },
        {
          title: 'Took',
          kind: 'number',
          cell: (task) => task.ended_at_ms > 0 && duration(task.ended_at_ms - task.created_at_ms),
        },
        tasks.some(canCancel) && {
          title: 'Actions',
          kind: 'actions',
          cell: (task) => <CancelButton small task={task} />,
        },
      ]}
    />
  );
}
