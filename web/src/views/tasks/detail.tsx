import { api, ok } from '../../api/client';
import type { Task } from '../../api/types';
import { bytes, dateTime, duration, plural, sentence } from '../../format';
import { CancelButton } from '../../parts/cancel';
import { OPERATIONS, PROOFS, taskOutcome, taskTitle } from '../../parts/names';
import { Outcome, Route } from '../../parts/states';
import { PROGRESS_MS, TaskMeter, taskProgress } from '../../parts/tasks';
import { now } from '../../state/live';
import { useQuery } from '../../state/query';
import { path } from '../../state/router';
import { can } from '../../state/session';
import { Button, Card, ErrorNotice, Facts, Loaded, Notice, Page, Stat } from '../../ui';
import { Downtime, Timeline } from './timeline';

export function TaskPage({ id }: { id: number }) {
  const query = useQuery(() => ok(api.GET('/tasks/{id}/explanation', { params: { path: { id } } })), [id], {
    everyMs: PROGRESS_MS,
  });
  const task = query.data?.task;
  return (
    <Page
      title={task ? taskTitle(task) : `Task ${id}`}
      parent={{ label: 'Tasks', href: '/tasks' }}
      badge={task && <Outcome outcome={taskOutcome(task)} />}
      description={task && `Task ${id}, requested by ${task.requested_by} on ${dateTime(task.created_at_ms)}`}
      actions={
        task && (
          <>
            <CancelButton task={task} />
            {task.vm_name !== '' && task.kind !== 'delete' && (
              <Button icon="vm" href={path`/vms/${task.vm_id}`}>
                Open VM
              </Button>
            )}
          </>
        )
      }
    >
      <Loaded query={query}>
        {({ events, last_contact_ms }) =>
          task && (
            <>
              {task.error && <Notice tone={task.cancelled ? 'info' : 'error'} title={sentence(task.error)} />}
              {task.warning && <Notice tone="warn" title={sentence(task.warning)} />}
              <Figures task={task} heardMs={last_contact_ms} />
              <ImportNotes task={task} />
              <Downtime measures={task.measures} />
              <Timeline task={task} events={events} heardMs={last_contact_ms} />
              <PreCopy measures={task.measures} />
            </>
          )
        }
      </Loaded>
    </Page>
  );
}

function Figures({ task, heardMs }: { task: Task; heardMs: number }) {
  const { outage_us, predicted_outage_us } = task.measures;
  const took = Math.max(0, (task.ended_at_ms || now()) - task.created_at_ms);
  return (
    <div class="stats">
      {task.operation in OPERATIONS && <Stat label="Operation" value={OPERATIONS[task.operation]} />}
      {(task.source || task.destination) && (
        <Stat label="Nodes" value={<Route from={task.source} to={task.destination} />} />
      )}
      {task.via && <Stat label="Path" value={sentence(task.via)} />}
      {heardMs > 0 &&
        task.outcome !== 'failed' &&
        !task.warning &&
        (task.outcome === 'running' || !!task.destination) && (
          <Stat label="Whole outage" value={duration(task.created_at_ms - heardMs + took)}>
            From the node's last contact, with {duration(task.created_at_ms - heardMs)} of detection
          </Stat>
        )}
      <Stat label="Duration" value={duration(took)}>
        {task.outcome === 'running' && taskProgress(task)}
        {task.kind === 'failover' && task.outcome === 'done' && "Without the detection and the guest's boot"}
        <TaskMeter task={task} />
      </Stat>
      {outage_us !== undefined && (
        <Stat label="Downtime" value={duration(outage_us / 1000)}>
          {!!predicted_outage_us && `${duration(predicted_outage_us / 1000)} was predicted`}
        </Stat>
      )}
      {task.fence_proof && (
        <Stat label="Fence proof" value={sentence(task.fence_proof.replace('-', ' '))}>
          {PROOFS[task.fence_proof]}
        </Stat>
      )}
    </div>
  );
}

/** What an import, a cutover or a test has changed or left out. Only its result has that, which not everybody may see. */
function ImportNotes({ task: { id, operation, outcome } }: { task: Task }) {
  const hasResult = outcome === 'done' && ['import', 'upload'].includes(operation) && can('volume.manage');
  const load = () => ok(api.GET('/tasks/{id}/result', { params: { path: { id } } }));
  const { data, error } = useQuery(hasResult && load, [id], { live: false });
  const notes = data?.work?.notes ?? [];
  if (notes.length === 0) return error?.code === 'permission_denied' ? null : <ErrorNotice error={error} />;
  return (
    <Card title="Notes">
      {notes.map((it) => (
        <p>{sentence(it)}</p>
      ))}
    </Card>
  );
}

function PreCopy({ measures }: { measures: Task['measures'] }) {
  const { precopy_rounds: rounds, precopy_bytes = 0, precopy_us = 0, slowed_percent } = measures;
  if (!rounds) return null;
  return (
    <Card title="Pre-copy" description="Memory that was copied while the guest ran.">
      <Facts
        items={[
          ['Copied', `${bytes(precopy_bytes)} in ${plural(rounds, 'round')}, in ${duration(precopy_us / 1000)}`],
          ['Bandwidth', `${bytes(measures.bandwidth_bytes_per_s ?? 0)}/s`],
          ['Dirty rate', `${bytes(measures.dirty_bytes_per_s ?? 0)}/s`],
          ['Left for the pause', bytes(measures.residue_bytes ?? 0)],
          !!slowed_percent && ['vCPUs throttled', `${slowed_percent} % of the time`],
        ]}
      />
    </Card>
  );
}
