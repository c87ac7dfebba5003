import { api, ok } from '../../api/client';
import { count, dateTime, duration } from '../../format';
import { usePath } from '../../state/router';
import { useQuery } from '../../state/query';
import { Card, Empty, Loaded, NotFound, Page, Table } from '../../ui';
import { IncidentPage, IncidentState } from './detail';

export default function Incidents() {
  const [, id] = usePath();
  if (id === undefined) return <IncidentList />;
  return /^\d+$/.test(id) ? <IncidentPage key={id} id={Number(id)} /> : <NotFound />;
}

function IncidentList() {
  const query = useQuery(() => ok(api.GET('/incidents')));
  return (
    <Page title="Incidents" description="Each unplanned loss of a host, and what became of its VMs.">
      <Card>
        <Loaded query={query}>
          {({ incidents }) => (
            <Table
              label="Incidents"
              rows={incidents}
              rowKey={(it) => it.id}
              empty={
                <Empty icon="protected" title="No incidents">
                  When a host fails, its timeline and the downtime of each VM appear here.
                </Empty>
              }
              columns={[
                {
                  title: 'Incident',
                  cell: (it) => (
                    <a class="strong" href={`/incidents/${it.id}`}>
                      {it.title}
                    </a>
                  ),
                },
                { title: 'State', cell: (it) => <IncidentState incident={it} /> },
                { title: 'Began', cell: (it) => dateTime(it.began_ms) },
                {
                  title: 'Lasted',
                  kind: 'number',
                  cell: (it) => it.ended_ms > it.began_ms && duration(it.ended_ms - it.began_ms),
                },
                { title: 'VMs', kind: 'number', cell: (it) => count(it.vm_count) },
                {
                  title: 'Longest downtime',
                  kind: 'number',
                  cell: (it) => !!it.downtime_ms && duration(it.downtime_ms),
                },
              ]}
            />
          )}
        </Loaded>
      </Card>
    </Page>
  );
}
