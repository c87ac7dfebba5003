import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { duration, sentence } from '../../format';
import { incidentText, incidentTitle, incidentTone, type Incident } from '../../parts/incidents';
import { PROOFS } from '../../parts/names';
import { NodeLink } from '../../parts/states';
import { Moments, type Moment } from '../../parts/timeline';
import { overview } from '../../state/health';
import { useQuery } from '../../state/query';
import { path } from '../../state/router';
import { useStore } from '../../state/store';
import { Badge, Card, Loaded, Notice, Page, Table, type Tone } from '../../ui';
import { AwaitedRemedy, ItemRow } from '../overview/attention';

const OUTCOMES: Record<Schema<'IncidentVm'>['state'], [Tone, string]> = {
  waiting: ['error', 'Waiting'],
  recovered: ['ok', 'Recovered'],
  stayed: ['neutral', 'Stayed'],
  stopped: ['warn', 'Did not restart'],
};

const MARKS: Record<Schema<'IncidentMoment'>['kind'], Pick<Moment, 'tone' | 'icon'>> = {
  contact: { tone: 'neutral', icon: 'clock' },
  detection: { tone: 'warn' },
  host: { tone: 'neutral', icon: 'info' },
  proof: { tone: 'ok', icon: 'protected' },
  recovered: { tone: 'ok', icon: 'play' },
  stopped: { tone: 'error' },
  end: { tone: 'ok' },
};

export function IncidentState({ incident }: { incident: Incident }) {
  return incident.ended_ms ? <Badge icon="check">Over</Badge> : <Badge tone={incidentTone(incident)}>Open</Badge>;
}

export function IncidentPage({ id }: { id: number }) {
  const query = useQuery(() => ok(api.GET('/incidents/{id}', { params: { path: { id } } })), [id]);
  const items = useStore(overview).data?.attention.filter((it) => it.incident === id) ?? [];
  return (
    <Page
      title={query.data?.title ?? `Incident ${id}`}
      parent={{ label: 'Incidents', href: '/incidents' }}
      badge={query.data && <IncidentState incident={query.data} />}
      actions={<AwaitedRemedy items={items} />}
    >
      <Loaded query={query}>
        {(incident) => (
          <>
            <Notice tone={incidentTone(incident)} title={incidentTitle(incident)}>
              {incidentText(incident)}
            </Notice>
            {incident.vms.length > 0 && <Machines vms={incident.vms} />}
            <Card title="Timeline" description="Each bar is the time since the line above.">
              <Moments
                firstMs={incident.timeline[0]?.at_ms ?? 0}
                all={incident.timeline.map(({ at_ms, kind, text }) => ({ at_ms, text, ...MARKS[kind] }))}
              />
            </Card>
            {items.length > 0 && (
              <Card title="Consequences">
                <ul class="list">
                  {items.map((item) => (
                    <ItemRow key={item.text} item={item} />
                  ))}
                </ul>
              </Card>
            )}
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Machines({ vms }: { vms: Schema<'IncidentVm'>[] }) {
  return (
    <Card title="VMs" description="A downtime runs from the last contact with the host, and omits the guest's boot.">
      <Table
        label="VMs of the host"
        rows={vms}
        rowKey={(it) => it.vm_id}
        columns={[
          { title: 'VM', cell: (it) => <a href={path`/vms/${it.vm_id}`}>{it.vm}</a>, sort: (it) => it.vm },
          { title: 'State', cell: ({ state }) => <Badge tone={OUTCOMES[state][0]}>{OUTCOMES[state][1]}</Badge> },
          vms.some((it) => it.node) && { title: 'Node', cell: (it) => <NodeLink name={it.node} /> },
          {
            title: 'Downtime',
            kind: 'number',
            cell: (it) => !!it.downtime_ms && duration(it.downtime_ms),
            sort: (it) => it.downtime_ms ?? 0,
          },
          { title: 'Details', kind: 'text', cell: (it) => sentence(it.reason) || PROOFS[it.fence_proof] },
          { title: 'Task', kind: 'number', cell: ({ task }) => task > 0 && <a href={`/tasks/${task}`}>#{task}</a> },
        ]}
      />
    </Card>
  );
}
