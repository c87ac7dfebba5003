import type { Task } from '../api/types';
import { bytes } from '../format';
import { taskTitle } from '../parts/names';
import { Outcome, Route } from '../parts/states';
import { taskProgress } from '../parts/tasks';
import { recentTasks } from '../state/live';
import { savedStore } from '../state/saved';
import { useStore } from '../state/store';
import { works, type Work } from '../state/work';
import { Badge, Button, Icon, Meter, Time } from '../ui';

const expanded = savedStore('task-panel', '');

/** Closed, it shows the newest task. Open, it shows the recent ones. */
export function TaskPanel() {
  const { tasks, running } = useStore(recentTasks);
  const own = useStore(works);
  const ownRunning = own.filter((work) => work.outcome === 'running').length;
  const open = !!useStore(expanded);
  const rows = [
    ...own.map((work) => ({ ...work, at: work.startedMs, row: <WorkRow key={`work-${work.id}`} work={work} /> })),
    ...tasks.map((task) => ({ ...task, at: task.created_at_ms, row: <TaskRow key={task.id} task={task} /> })),
  ].sort((a, b) => Number(b.outcome === 'running') - Number(a.outcome === 'running') || b.at - a.at);
  const newest = tasks[0] && `${taskTitle(tasks[0])}: ${tasks[0].outcome}`;

  return (
    <section class={open ? 'task-panel open' : 'task-panel'} aria-label="Task panel">
      <button type="button" aria-expanded={open} onClick={() => expanded.set(open ? '' : 'open')}>
        <Icon name={open ? 'down' : 'up'} />
        <strong>Tasks</strong>
        {running + ownRunning > 0 && <Badge tone="busy">{running + ownRunning} running</Badge>}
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
      <Outcome outcome={task.outcome} />
      <a class="strong" href={`/tasks/${task.id}`}>
        {taskTitle(task)}
      </a>
      <Route from={task.source} to={task.destination} />
      <span class="muted">{taskProgress(task)}</span>
      <Time ms={task.created_at_ms} />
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
      <span class="muted" title={work.error}>
        {running ? [step, done > 0 && bytes(done)].filter(Boolean).join(', ') : work.error}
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
