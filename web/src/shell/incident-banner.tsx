import { useEffect } from 'preact/hooks';
import { ApiError } from '../api/error';
import type { ClusterEvent } from '../api/types';
import { sentence } from '../format';
import { incidentText, incidentTitle, incidentTone, type Incident } from '../parts/incidents';
import { overview } from '../state/health';
import { recentEvents, recentTasks } from '../state/live';
import { usePath } from '../state/router';
import { savedStore } from '../state/saved';
import { useStore } from '../state/store';
import { toastError, toastWarnings } from '../state/toasts';
import { Button, Notice } from '../ui';

const SHOWN_MAX = 2;

/** What the user has dismissed, one on each line. An incident comes back when its state changes. */
const dismissed = savedStore('dismissed-incidents', '');
const stateOf = ({ id, began_ms, level, title }: Incident) => `${id} ${began_ms} ${level} ${title}`;

/** Toasts the new events that the user would otherwise miss. */
function announceEvents(): () => void {
  let newest: number | undefined;
  const warmImports = new Set<number>();
  return recentTasks.subscribe(() => {
    const events = recentEvents.get();
    const fresh = events.filter((it) => it.seq > (newest ?? Infinity) && !it.incident);
    announceOtherFailovers(fresh);
    announceWarmFailures(warmImports);
    newest = events.at(-1)?.seq;
  });
}

/** A failover that belongs to no incident, such as that to a standby after a VMM has crashed. */
function announceOtherFailovers(events: ClusterEvent[]): void {
  const isFailover = (task: number) => recentTasks.get().tasks.some((it) => it.id === task && it.kind === 'failover');
  toastWarnings(events.filter((it) => it.level === 'warn' && isFailover(it.task)).map((it) => it.text));
}

/** No request follows a warm import, which may last for days, and its list has only those that are running. */
function announceWarmFailures(running: Set<number>): void {
  for (const { id, warm_copy, outcome, cancelled, subject, error } of recentTasks.get().tasks) {
    if (warm_copy) running.add(id);
    else if (running.delete(id) && outcome === 'failed' && !cancelled) {
      toastError(new ApiError('task_failed', error), sentence(`${subject} failed`));
    }
  }
}

/** Tells of the current incidents on each view that does not show them itself. */
export function IncidentBanner() {
  const [section, id] = usePath();
  const all = useStore(overview).data?.incidents ?? [];
  const known = useStore(dismissed).split('\n');
  useEffect(announceEvents, []);
  const isInView = (it: Incident) => !section || (section === 'incidents' && id === `${it.id}`);
  const news = all
    .filter((it) => !isInView(it) && !known.includes(stateOf(it)))
    .toSorted((a, b) => Math.sign(a.ended_ms) - Math.sign(b.ended_ms));
  const dismiss = (incident: Incident) => {
    const gone = all.filter((it) => it === incident || known.includes(stateOf(it)));
    dismissed.set(gone.map(stateOf).join('\n'));
  };
  return (
    <section class="banner" aria-label="Incidents" aria-live="polite">
      {news.slice(0, SHOWN_MAX).map((it) => (
        <div key={it.id} class="dismissible">
          <Notice tone={incidentTone(it)} title={incidentTitle(it)}>
            {incidentText(it)} <a href={`/incidents/${it.id}`}>Timeline</a>
          </Notice>
          <Button kind="quiet" small icon="close" label="Dismiss" onClick={() => dismiss(it)} />
        </div>
      ))}
    </section>
  );
}
