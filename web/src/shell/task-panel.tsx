import type { Task } from '../api/types';
import { bytes, quoted } from '../format';
import { canCancel, CancelButton } from '../parts/cancel';
import { taskOutcome, taskTitle } from '../parts/names';
import { Outcome, Route } from '../parts/states';
import { hasMeter, TaskMeter, taskProgress } from '../parts/tasks';
import { recentTasks } from '../state/live';
import { savedStore } from '../state/saved';
import { useStore } from '../state/store';
import { works, type Work } from '../state/work';
import { Badge, Button, Icon, Meter, Time } from '../ui';

const expanded = savedStore('task-panel', '');

/** Closed, it shows the newest task. Open, it shows the recent ones. */
export function TaskPanel() {
  const { tasks, running } = useStore(recentTasks);
  // Once the cluster lists the task of this tab's work, the task's row stands for it.
  const own = useStore(works).filter(
    (work) => !work.task || (work.outcome === 'running' && !tasks.some((task) => task.id === work.task)),
  );
  const ownRunning = own.filter((work) => work.outcome === 'running').length;
  const isBusy = ownRunning > 0 || tasks.some((task) => taskOutcome(task) === 'running');
  const open = !!useStore(expanded);
  const rows = [
    ...own.map((work) => ({ ...work, at: work.startedMs, row: <WorkRow key={`work-${work.id}`} work={work} /> })),
    ...tasks.map((task) => ({
      outcome: taskOutcome(task),
      at: task.created_at_ms,
      row: <TaskRow key={task.id} task={task} />,
    })),
  ].sort((a, b) => Number(b.outcome === 'running') - Number(a.outcome === 'running') || b.at - a.at);
  const newest = tasks[0] && `${taskTitle(tasks[0])}: ${taskOutcome(tasks[0])}`;

  return (
    <section class={open ? 'task-panel open' : 'task-panel'} aria-label="Task panel">
      <button type="button" aria-expanded={open} onClick={() => expanded.set(open ? '' : 'open')}>
        <Icon name={open ? 'down' : 'up'} />
        <strong>Tasks</strong>
        {isBusy && <Badge tone="busy">{running + ownRunning} running</Badge>}
        {!isBusy && running > 0 && <Badge tone="info">{running} waiting</Badge>}
      </button>
      <ul>
        {rows.slice(0, open ? undefined : 1).map(({ row }) => row)}
        {rows.length === 0 && <li class="muted">No tasks yet</li>}
      </ul>
      <span class="hidden" role="status">
        {newest}
      </span>
    </section>
  );
}

function TaskRow({ task }: { task: Task }) {
  return (
    <li>
      <Outcome outcome={taskOutcome(task)} />
      <a class="strong" href={`/tasks/${task.id}`}>
        {taskTitle(task)}
      </a>
      {hasMeter(task) ? <TaskMeter task={task} /> : <Route from={task.source} to={task.destination} />}
      <span class="muted">{taskProgress(task)}</span>
      {canCancel(task) ? <CancelButton small task={task} /> : <Time ms={task.created_at_ms} />}
    </li>
  );
}

function WorkRow({ work }: { work: Work }) {
  const { title, outcome, step, bytes: done = 0, total_bytes: total } = work;
  const running = outcome === 'running';
  return (
    <li>
      <Outcome outcome={outcome} />
      <span class="strong">{title}</span>
      <span>{running && !!total && <Meter label={title} value={done} max={total} tone="info" />}</span>
      <span class="muted" title={quoted(work.error ?? '')}>
        {running ? [step, done > 0 && bytes(done)].filter(Boolean).join(', ') : quoted(work.error ?? '')}
      </span>
      {running ? (
        <Button small kind="quiet" onClick={work.cancel}>
          Cancel
        </Button>
      ) : (
        <Time ms={work.startedMs} />
      )}
    </li>
  );
}
