import { useEffect } from 'preact/hooks';
import { incidentText, incidentTitle, incidentTone, type Incident } from '../parts/incidents';
import { overview } from '../state/health';
import { recentEvents, recentTasks } from '../state/live';
import { usePath } from '../state/router';
import { savedStore } from '../state/saved';
import { useStore } from '../state/store';
import { toastWarnings } from '../state/toasts';
import { Button, Notice } from '../ui';

const SHOWN_MAX = 2;

/** What the user has dismissed, one on each line. An incident comes back when its state changes. */
const dismissed = savedStore('dismissed-incidents', '');
const stateOf = ({ id, began_ms, level, title }: Incident) => `${id} ${began_ms} ${level} ${title}`;

/** A failover that belongs to no incident, such as that to a standby after a VMM has crashed, gets a toast. */
function announceOtherFailovers(): () => void {
  let newest: number | undefined;
  return recentTasks.subscribe(() => {
    const { tasks } = recentTasks.get();
    const events = recentEvents.get();
    const isFailover = (task: number) => tasks.some((it) => it.id === task && it.kind === 'failover');
    const fresh = events.filter((it) => it.seq > (newest ?? Infinity) && !it.incident && isFailover(it.task));
    toastWarnings(fresh.filter((it) => it.level === 'warn').map((it) => it.text));
    newest = events.at(-1)?.seq;
  });
}

/** Tells of the current incidents on each view that does not show them itself. */
export function IncidentBanner() {
  const [section, id] = usePath();
  const all = useStore(overview).data?.incidents ?? [];
  const known = useStore(dismissed).split('\n');
  useEffect(announceOtherFailovers, []);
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
