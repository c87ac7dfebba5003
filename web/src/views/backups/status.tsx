import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { count, plural, sentence } from '../../format';
import { matchesAll } from '../../search';
import { now } from '../../state/live';
import { useQuery } from '../../state/query';
import { navigate, path, setSearch, useSearch } from '../../state/router';
import { can } from '../../state/session';
import {
  Badge,
  Card,
  Empty,
  Loaded,
  Meter,
  SearchField,
  Select,
  Stat,
  Table,
  Time,
  type MenuItem,
  type Option,
} from '../../ui';
import { confirmItem, dialogItem, rowMenu } from '../shared/actions';
import { Tags, vmLink } from '../shared/lists';
import { BackUp, consistency, type SectionProps } from './actions';

type Row = Schema<'VmBackupStatus'>;

/** As in the overview. */
const RECENT_MS = 25 * 3_600_000;
const RUNNING_POLL_MS = 3000;

const STATES = {
  failed: ['error', 'Failed'],
  broken: ['error', 'Not ready'],
  unknown: ['warn', 'Unknown'],
  never: ['warn', 'No backup'],
  old: ['warn', 'Older than a day'],
  recent: ['ok', 'Backed up'],
} as const;

function stateOf({ last_error, last_at_ms, state }: Row): keyof typeof STATES {
  if (last_error) return 'failed';
  if (!last_at_ms) return 'never';
  if (state === 'not_ready') return 'broken';
  if (state === 'unknown') return 'unknown';
  return now() - last_at_ms > RECENT_MS ? 'old' : 'recent';
}

export function Status({ repositories }: SectionProps) {
  const query = useQuery(() => ok(api.GET('/backup-status')), [], { everyMs: RUNNING_POLL_MS });
  const search = useSearch();
  const [text, state] = [search.get('q') ?? '', search.get('state') ?? ''];
  const states = Object.entries(STATES).map(([value, [, label]]): Option => [value, label]);
  const matches = (it: Row) => matchesAll(text, it.vm, ...it.policies) && (!state || stateOf(it) === state);
  return (
    <Loaded query={query}>
      {({ vms }) => (
        <>
          <div class="stats">
            <Stat
              label="Backed up in the last day"
              value={
                <>
                  {count(vms.filter((it) => it.state === 'ready' && now() - it.last_at_ms <= RECENT_MS).length)}{' '}
                  <small>of {plural(vms.length, 'VM')}</small>
                </>
              }
            />
            <Stat label="Last attempt failed" value={count(vms.filter((it) => it.last_error).length)} />
            <Stat label="Never backed up" value={count(vms.filter((it) => !it.last_at_ms).length)} />
            <Stat label="Without a policy" value={count(vms.filter((it) => it.policies.length === 0).length)} />
          </div>
          <div class="toolbar">
            <SearchField label="Search VMs" value={text} onChange={(q) => setSearch({ q })} />
            <Select
              label="Status"
              options={[['', 'Any status'], ...states]}
              value={state}
              onChange={(state) => setSearch({ state })}
            />
          </div>
          <Card>
            <StatusTable rows={vms.filter(matches)} repositories={repositories} />
          </Card>
        </>
      )}
    </Loaded>
  );
}

function StatusTable({ rows, repositories }: SectionProps & { rows: Row[] }) {
  const actions = ({ vm, repository, running }: Row): (MenuItem | false)[] => [
    can('backup.run') &&
      !running &&
      dialogItem('Back up now', 'backup', <BackUp repositories={repositories} vm={vm} />),
    {
      label: 'Show backups',
      icon: 'restore',
      onSelect: () => navigate(path`/backups/list?vm=${vm}&repository=${repository}`),
    },
    can('backup.run') &&
      !!running &&
      confirmItem({
        action: 'Discard',
        icon: 'close',
        subject: `the running backup of ${vm}`,
        consequence: 'The backup is cancelled, for all VMs in it. Earlier backups stay.',
        run: () => api.POST('/vms/{vm}/cancel-backup', { params: { path: { vm } }, body: {} }),
      }),
  ];
  return (
    <Table
      label="Backup status"
      rows={rows}
      rowKey={(it) => it.vm}
      empty={<Empty icon="search" title="No VM matches" />}
      columns={[
        {
          title: 'VM',
          cell: (it) => (
            <a class="strong" href={vmLink(it.vm)}>
              {it.vm}
            </a>
          ),
        },
        { title: 'Status', kind: 'text', cell: (it) => <State row={it} /> },
        { title: 'Last good backup', cell: (it) => <Time ms={it.last_at_ms} /> },
        { title: 'Consistency', cell: (it) => consistency(it.consistency) },
        {
          title: 'Repository',
          cell: (it) =>
            it.repository && <a href={path`/backups/list?vm=${it.vm}&repository=${it.repository}`}>{it.repository}</a>,
        },
        { title: 'Policies', cell: (it) => <Tags names={it.policies} /> },
        rowMenu((it: Row) => it.vm, actions),
      ]}
    />
  );
}

function State({ row }: { row: Row }) {
  const { running } = row;
  if (running)
    return (
      <Meter
        label={`Progress of ${row.vm}`}
        tone="busy"
        value={running.bytes}
        max={running.total_bytes}
        text={sentence(running.step)}
      />
    );
  const [tone, label] = STATES[stateOf(row)];
  return (
    <>
      <Badge tone={tone}>{label}</Badge>
      {row.last_at_ms > 0 && row.problem && <small>{sentence(row.problem)}</small>}
      {row.last_error && <small>{sentence(row.last_error)}</small>}
    </>
  );
}
