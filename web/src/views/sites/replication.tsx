import { api } from '../../api/client';
import type { Schema } from '../../api/types';
import { bytes, dateTime, duration, sentence } from '../../format';
import { useQuery } from '../../state/query';
import { path } from '../../state/router';
import { can } from '../../state/session';
import { Badge, Card, Empty, Facts, Loaded, Menu, Notice, Page, Stat, Table } from '../../ui';
import { consistency } from '../backups/actions';
import { confirmItem, dialogItem, rowMenu } from '../shared/actions';
import { collect, Links, vmLink } from '../shared/lists';
import { Failover, TestFailover } from './recovery';
import { actions, direction, Rpo, State } from './replications';
import type { Replication } from './settings';

type Point = Schema<'RecoveryPoint'>;

const POINTS_POLL_MS = 5000;

export function ReplicationPage({ replication }: { replication: Replication }) {
  const { name, settings, achieved_rpo_ms: achieved, problem, notes, witness } = replication;
  return (
    <Page
      title={name}
      parent={{ label: 'Sites', href: '/sites' }}
      badge={<State replication={replication} />}
      description={direction(replication)}
      actions={
        <Menu label="Actions" items={actions(replication)}>
          Actions
        </Menu>
      }
    >
      {problem && <Notice tone="error">{sentence(problem)}</Notice>}
      {replication.failover_readiness === 'not_ready' && (
        <Notice tone="error" title="Not ready for a failover">
          {sentence(replication.failover_problem)}
        </Notice>
      )}
      {notes.map((note) => (
        <Notice key={note} tone="warn">
          {sentence(note)}
        </Notice>
      ))}
      <div class="stats">
        <Stat label="Achieved RPO" value={achieved === null ? '–' : duration(achieved)}>
          <Rpo replication={replication} />
        </Stat>
        <Stat label="Backlog" value={bytes(replication.backlog_bytes)}>
          Changed, and not yet in the replica
        </Stat>
        <Stat label="Guests change" value={`${bytes(replication.changed_bytes_per_s)}/s`}>
          Average of the last 10 s
        </Stat>
        <Stat label="Link carries" value={`${bytes(replication.link_bytes_per_s)}/s`}>
          {settings?.bytes_per_s ? `Limited to ${bytes(settings.bytes_per_s)}/s` : 'No limit'}
          {replication.direct_bytes > 0 && `; ${bytes(replication.direct_bytes)} went from node to node`}
        </Stat>
      </div>
      <Card title="Settings">
        <Facts
          items={[
            [
              'VMs',
              replication.role === 'owner' ? (
                <Links names={replication.vms} href={vmLink} max={32} />
              ) : (
                replication.vms.join(', ')
              ),
            ],
            ['Journal', duration((settings?.journal_s ?? 0) * 1000)],
            [
              'Freeze guests',
              settings?.freeze_interval_s ? `Every ${duration(settings.freeze_interval_s * 1000)}` : 'Never',
            ],
            ['Failover', witness ? `Automatic, with the witness ${witness}` : 'Manual'],
          ]}
        />
      </Card>
      <Points replication={replication} />
    </Page>
  );
}

function Points({ replication }: { replication: Replication }) {
  const name = replication.id;
  const isReplica = replication.role === 'replica';
  const query = useQuery(() => collect<Point>(path`/replications/${name}/points`), [name], {
    live: false,
    everyMs: POINTS_POLL_MS,
  });
  const pointActions = ({ number, kind }: Point) => [
    isReplica &&
      can('dr.test') &&
      dialogItem('Test this point', 'flask', <TestFailover replication={replication} number={number} />),
    isReplica &&
      can('dr.run') && {
        ...dialogItem('Fail over to this point', 'warn', <Failover replication={replication} number={number} />),
        danger: true,
      },
    kind === 'unreplicated' &&
      can('dr.manage') &&
      confirmItem({
        action: 'Delete',
        subject: `recovery point ${number}`,
        typed: replication.name,
        consequence:
          'It is the only copy of what the VMs wrote here and had not sent when the other site failed over. That data is lost permanently.',
        run: () => api.DELETE('/replications/{name}/points/{number}', { params: { path: { name, number } } }),
      }),
  ];
  const empty = (
    <Empty icon="clock" title="No recovery points at this site">
      {isReplica
        ? 'The first one appears when the first copy is complete.'
        : `They are at ${replication.site}. Open its console to test or fail over.`}
    </Empty>
  );
  return (
    <Card title="Recovery points">
      <Loaded query={query}>
        {(points) => (
          <Table
            label="Recovery points"
            rows={points.toReversed()}
            rowKey={(it) => it.number}
            empty={empty}
            columns={[
              {
                title: 'Point',
                cell: (it) => (
                  <>
                    {it.number} {it.kind === 'unreplicated' && <Badge tone="warn">Unreplicated writes</Badge>}
                  </>
                ),
              },
              { title: 'Time', cell: (it) => dateTime(it.at_ms) },
              { title: 'Unchanged until', cell: (it) => it.until_ms > it.at_ms && dateTime(it.until_ms) },
              { title: 'Consistency', cell: (it) => consistency(it.consistency) },
              { title: 'Size', kind: 'number', cell: (it) => bytes(it.bytes) },
              rowMenu((it: Point) => `point ${it.number}`, pointActions),
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
