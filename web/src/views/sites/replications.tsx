import { api } from '../../api/client';
import { bytes, duration, plural, sentence } from '../../format';
import { path } from '../../state/router';
import { can } from '../../state/session';
import { act } from '../../state/toasts';
import { Badge, Empty, Meter, Table, Tag, type MenuItem, type Tone } from '../../ui';
import { confirmItem, dialogItem, rowMenu } from '../shared/actions';
import { Failover, Switchover, TestFailover } from './recovery';
import { AddVms, DisableReplication, EditReplication, type Replication } from './settings';

const TONES: Record<string, Tone> = {
  replicating: 'ok',
  receiving: 'ok',
  behind: 'warn',
  paused: 'warn',
  unconfirmed: 'error',
  disconnected: 'error',
};

export function State({ replication: { state, failover_readiness: readiness } }: { replication: Replication }) {
  if (TONES[state] === 'ok' && readiness === 'not_ready') return <Badge tone="error">Would not fail over</Badge>;
  return <Badge tone={TONES[state] ?? 'busy'}>{sentence(state.replace('-', ' '))}</Badge>;
}

export function Rpo({ replication: { name, achieved_rpo_ms: achieved, settings } }: { replication: Replication }) {
  const target = settings?.rpo_ms ?? 0;
  if (achieved === null) return <span class="muted">No point yet, target {duration(target)}</span>;
  const missed = achieved > target;
  return (
    <Meter
      label={`RPO of ${name}`}
      value={achieved}
      max={target}
      tone={missed ? 'error' : 'ok'}
      text={`${duration(achieved)}, ${missed ? 'misses' : 'target'} ${duration(target)}`}
    />
  );
}

export function direction({ role, site }: Replication): string {
  return `${role === 'owner' ? 'To' : 'From'} ${site}`;
}

export function actions(replication: Replication): (MenuItem | false)[] {
  const { role, state, site } = replication;
  const params = { path: { name: replication.id } };
  const edits = role === 'owner' && can('dr.manage');
  const recoverable = role === 'replica' && state !== 'first-copy';
  const setPaused = (paused: boolean) => api.PATCH('/replications/{name}', { params, body: { paused } });
  return [
    recoverable && can('dr.test') && dialogItem('Test failover', 'flask', <TestFailover replication={replication} />),
    can('dr.run') &&
      state !== 'first-copy' &&
      dialogItem('Switch over', 'migrate', <Switchover replication={replication} />),
    edits && dialogItem('Edit', 'edit', <EditReplication replication={replication} />),
    edits && dialogItem('Add VMs', 'plus', <AddVms replication={replication} />),
    edits &&
      state === 'paused' && {
        label: 'Resume',
        icon: 'play',
        onSelect: () => act(() => setPaused(false), 'Replication resumed'),
      },
    edits &&
      state !== 'paused' &&
      confirmItem({
        action: 'Pause',
        icon: 'pause',
        subject: `the replication of ${replication.name}`,
        consequence: `Nothing is sent to ${site} until you resume it. A failover would lose everything that is written meanwhile.`,
        run: () => setPaused(true),
      }),
    can('dr.run') &&
      state === 'unconfirmed' &&
      confirmItem({
        action: 'Confirm',
        icon: 'check',
        subject: `that this site owns ${replication.name}`,
        typed: replication.name,
        consequence: `Its VMs can then start here although ${site} does not answer. If ${site} has failed over, they run at both sites.`,
        run: () => api.POST('/replications/{name}/confirm-owner', { params, body: {} }),
      }),
    recoverable &&
      can('dr.run') && { ...dialogItem('Fail over', 'warn', <Failover replication={replication} />), danger: true },
    can('dr.manage') && {
      ...dialogItem('Disable', 'trash', <DisableReplication replication={replication} />),
      danger: true,
    },
  ];
}

export function Replications({ replications }: { replications: Replication[] }) {
  const empty = (
    <Empty icon="migrate" title="No VM is replicated">
      A replicated VM can be started at the other site, from a copy that is seconds old.
    </Empty>
  );
  return (
    <Table
      label="Replications"
      rows={replications}
      rowKey={(it) => it.id}
      empty={empty}
      columns={[
        {
          title: 'Name',
          cell: (it) => (
            <>
              <a class="strong" href={path`/sites/replications/${it.id}`}>
                {it.name}
              </a>{' '}
              {it.vms.length > 1 && <Tag>{plural(it.vms.length, 'VM')}</Tag>}
            </>
          ),
        },
        { title: 'Direction', cell: direction },
        {
          title: 'State',
          kind: 'text',
          cell: (it) => (
            <>
              <State replication={it} />
              {(it.problem || it.failover_problem) && <small>{sentence(it.problem || it.failover_problem)}</small>}
            </>
          ),
        },
        { title: 'RPO', cell: (it) => <Rpo replication={it} /> },
        { title: 'Backlog', kind: 'number', cell: (it) => bytes(it.backlog_bytes) },
        { title: 'Link rate', kind: 'number', cell: (it) => `${bytes(it.link_bytes_per_s)}/s` },
        rowMenu((it: Replication) => it.name, actions),
      ]}
    />
  );
}
