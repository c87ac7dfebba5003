import type { ClusterEvent, Task } from '../../api/types';
import { duration } from '../../format';
import { levelTone } from '../../parts/states';
import { Moments, percent, type Moment } from '../../parts/timeline';
import { Card } from '../../ui';

/** The task's log and the events around it, in order. */
function moments(task: Task, events: ClusterEvent[], heardMs: number): Moment[] {
  const logged = task.log.map(({ at_ms, text, is_proof }): Moment =>
    is_proof ? { at_ms, text, tone: 'ok', icon: 'protected' } : { at_ms, text, tone: 'neutral', icon: 'right' },
  );
  const around = events
    .filter((event) => !task.log.some((line) => line.text === event.text))
    .map(({ at_ms, text, level }): Moment => ({
      at_ms,
      text,
      tone: level === 'info' ? 'neutral' : levelTone(level),
      icon: level === 'info' ? 'info' : undefined,
    }));
  const causes = around.filter((moment) => moment.at_ms <= task.created_at_ms);
  const effects = around.filter((moment) => moment.at_ms > task.created_at_ms);
  const all = [...causes, ...logged, ...effects];
  if (heardMs) all.push({ at_ms: heardMs, text: `last contact with ${task.source || 'its node'}`, tone: 'warn' });
  if (task.warning) all.push({ at_ms: task.ended_at_ms, text: task.warning, tone: 'warn' });
  else if (task.outcome === 'done') all.push({ at_ms: task.ended_at_ms, text: 'the task is done', tone: 'ok' });
  if (task.cancelled)
    all.push({ at_ms: task.ended_at_ms, text: 'the task was cancelled', tone: 'neutral', icon: 'close' });
  else if (task.outcome === 'failed') all.push({ at_ms: task.ended_at_ms, text: 'the task has failed', tone: 'error' });
  return all.sort((a, b) => a.at_ms - b.at_ms);
}

export function Timeline({ task, events, heardMs }: { heardMs: number; task: Task; events: ClusterEvent[] }) {
  return (
    <Card
      title="Timeline"
      description="What led to the task, and each of its steps. Each bar is the time since the line above."
    >
      <Moments all={moments(task, events, heardMs)} firstMs={heardMs || task.created_at_ms} />
    </Card>
  );
}

/** The phases of the downtime, in order. Loading is not among them, because it happens during the commit. */
const PHASES = [
  ['stop_us', 'Stop vCPUs'],
  ['save_us', 'Save memory'],
  ['seal_us', 'Seal state file'],
  ['keep_us', 'Keep disks'],
  ['commit_us', 'Commit and load'],
  ['lock_us', 'Take locks'],
  ['resume_us', 'Resume'],
] as const;

export function Downtime({ measures }: { measures: Task['measures'] }) {
  if (measures.outage_us === undefined) return null;
  const phases: { label: string; us: number }[] = PHASES.filter(([key]) => key in measures).map(([key, label]) => ({
    label,
    us: measures[key] ?? 0,
  }));
  const sum = (parts: typeof phases) => parts.reduce((total, { us }) => total + us, 0);
  if (measures.outage_us > sum(phases)) phases.push({ label: 'Messages', us: measures.outage_us - sum(phases) });
  const total = sum(phases);
  return (
    <Card
      title="Where the downtime went"
      description={`The guest was paused for ${duration(measures.outage_us / 1000)}.`}
    >
      <svg class="phases" aria-hidden="true">
        {phases.map(({ label, us }, index) => (
          <rect key={label} x={percent(sum(phases.slice(0, index)), total)} width={percent(us, total)} height="100%" />
        ))}
      </svg>
      <ol class="phase-names">
        {phases.map(({ label, us }) => (
          <li key={label}>
            <small>{label}</small>
            <strong>{duration(us / 1000)}</strong>
          </li>
        ))}
      </ol>
    </Card>
  );
}
