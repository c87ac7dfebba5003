import { useState } from 'preact/hooks';
import type { Schema } from '../../api/types';
import { bytes, dateTime, duration, quoted } from '../../format';
import { matchesAll } from '../../search';
import { useQuery } from '../../state/query';
import { path, setSearch, useSearch } from '../../state/router';
import { can } from '../../state/session';
import { startWork } from '../../state/work';
import { Badge, Button, Card, Empty, Loaded, Menu, openDialog, SearchField, Select, Table } from '../../ui';
import { confirmItem, dialogItem } from '../shared/actions';
import { collect } from '../shared/lists';
import { consistency, Restore, TestRestore, verify, type SectionProps } from './actions';
import { Files } from './files';

type Backup = Schema<'Backup'>;

/** Listing reads the repository, so it is not repeated at each change of the cluster. */
const LIST_MS = 15_000;

export function History({ repositories }: SectionProps) {
  const search = useSearch();
  const names = repositories.map((it) => it.name);
  const [repository, text] = [search.get('repository') || (names[0] ?? ''), search.get('vm') ?? ''];
  const [deleted, setDeleted] = useState<string[]>([]);
  const query = useQuery(() => collect<Backup>(path`/backups?repository=${repository}`), [repository], {
    live: false,
    everyMs: LIST_MS,
  });
  const matches = (it: Backup) => !deleted.includes(it.id) && matchesAll(text, it.vm_name);
  const onDeleted = (id: string) => setDeleted((old) => [...old, id]);
  return (
    <>
      <div class="toolbar">
        <SearchField label="Search by VM" value={text} onChange={(vm) => setSearch({ vm })} />
        <Select
          label="Repository"
          options={names}
          value={repository}
          onChange={(repository) => setSearch({ repository })}
        />
        <span class="push" />
        {can('backup.run') && (
          <Button icon="protected" onClick={() => verify(repository)}>
            Verify repository
          </Button>
        )}
      </div>
      <Card>
        <Loaded query={query}>
          {(backups) => <BackupTable rows={backups.filter(matches).reverse()} onDeleted={onDeleted} />}
        </Loaded>
      </Card>
    </>
  );
}

function deletion({ id, vm_name: vm, at_ms, repository }: Backup, onDeleted: (id: string) => void) {
  const request = { method: 'DELETE', route: path`/backups/${id}?repository=${repository}` } as const;
  return confirmItem({
    action: 'Delete',
    subject: `backup ${id}`,
    consequence: `${vm ? `${vm} can no longer be restored to ${dateTime(at_ms)}.` : 'The backup is deleted permanently.'} Other backups stay complete.`,
    run: () => startWork(`Delete backup ${id}`, request, { then: () => onDeleted(id) }),
  });
}

export function BackupTable({ rows, onDeleted }: { rows: Backup[]; onDeleted: (id: string) => void }) {
  const actions = (it: Backup) => (
    <div class="row">
      {can('backup.restore') && !it.problem && (
        <Button small icon="restore" onClick={() => openDialog(<Restore backup={it} />)}>
          Restore
        </Button>
      )}
      <Menu
        small
        label={`Actions for backup ${it.id}`}
        items={[
          can('vm.export') && !it.problem && dialogItem('Browse files', 'download', <Files backup={it} />),
          can('backup.restore') && !it.problem && dialogItem('Test restore', 'restore', <TestRestore backup={it} />),
          can('backup.run') &&
            !it.problem && {
              label: `Verify backups of ${it.vm_name}`,
              icon: 'protected',
              onSelect: () => verify(it.repository, it),
            },
          can('backup.manage') && it.locked_until_ms < Date.now() && deletion(it, onDeleted),
        ]}
      />
    </div>
  );
  return (
    <Table
      label="Backups"
      rows={rows}
      rowKey={(it) => it.id}
      empty={
        <Empty icon="backup" title="No backups here">
          Back up a VM now, or add a policy that does so on a schedule.
        </Empty>
      }
      columns={[
        {
          title: 'VM',
          kind: 'text',
          cell: (it) =>
            it.problem ? (
              <>
                <Badge tone="error">Unreadable</Badge>
                <small>{quoted(it.problem)}</small>
              </>
            ) : (
              <>
                <span class="strong">{it.vm_name}</span>
                {it.is_damaged && <Badge tone="error">Damaged</Badge>}
                {it.is_in_future && <Badge tone="warn">Dated in the future</Badge>}
                {it.locked_until_ms > Date.now() && <small>Locked until {dateTime(it.locked_until_ms)}</small>}
                {!it.vm_exists && <small>Not in this cluster</small>}
                {it.vm !== it.vm_name && <small>Backed up as {it.vm}</small>}
              </>
            ),
        },
        { title: 'Time', cell: (it) => it.at_ms > 0 && dateTime(it.at_ms) },
        { title: 'Consistency', cell: (it) => consistency(it.consistency, it.consistency_note) },
        { title: 'Size', kind: 'number', cell: (it) => bytes(it.files.reduce((sum, file) => sum + file.bytes, 0)) },
        { title: 'Added', kind: 'number', cell: (it) => bytes(it.stored_bytes) },
        { title: 'Took', kind: 'number', cell: (it) => duration(it.duration_ms) },
        { title: 'Policy', cell: (it) => it.policy },
        { title: 'ID', cell: (it) => <span class="mono muted">{it.id}</span> },
        { title: 'Actions', kind: 'actions', cell: actions },
      ]}
    />
  );
}
