import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { bytes, plural, roughly, sentence } from '../../format';
import { useQuery } from '../../state/query';
import { navigate, path, usePath } from '../../state/router';
import { can, canAnywhere } from '../../state/session';
import { createStore, useStore } from '../../state/store';
import { toastWarnings } from '../../state/toasts';
import { startWork } from '../../state/work';
import {
  Badge,
  Button,
  Card,
  Empty,
  FormDialog,
  Loaded,
  Menu,
  Meter,
  NotFound,
  openDialog,
  Page,
  Stat,
  Table,
  TextField,
  useForm,
} from '../../ui';
import { AddButton, confirmItem, dialogItem, rowMenu } from '../shared/actions';
import { NameField } from '../shared/fields';
import { Ceph } from './ceph';
import { CreateDisk, Disks } from './disks';
import { DiskKeys, encryptionDefault } from './encryption';
import { Exports } from './exports';
import { lunTrouble } from './lun-state';
import { Luns, LunServer } from './luns';

type Storage = Schema<'Storage'>;

/** Listing makes every node check every storage, so it is not repeated at each change of the cluster. */
const CHECK_MS = 15_000;

const editCount = createStore(0);

/** Makes the list load again. */
export const edited = () => editCount.set(editCount.get() + 1);

export default function Storages() {
  const [, name] = usePath();
  const edits = useStore(editCount);
  const query = useQuery(can('cluster.view') && (() => ok(api.GET('/storages'))), [edits], {
    live: false,
    everyMs: CHECK_MS,
    keep: true,
  });
  if (name && !can('cluster.view')) return <NotFound />;
  if (name) {
    return (
      <Loaded query={query}>
        {({ storages }) => {
          const storage = storages.find((it) => it.name === name);
          return storage ? <Detail storage={storage} edited={edited} /> : <NotFound />;
        }}
      </Loaded>
    );
  }
  const actions = (
    <>
      {can('storage.manage') && <Button onClick={() => openDialog(<DiskKeys />)}>Check disk keys</Button>}
      {can('storage.manage') && <Button onClick={() => openDialog(<AddStorage edited={edited} />)}>Add storage</Button>}
      <AddButton allowed={canAnywhere('volume.manage')} dialog={<CreateDisk />}>
        Create disk
      </AddButton>
    </>
  );
  return (
    <Page title="Storage" description="Directories that all nodes share, and the disks on them." actions={actions}>
      {can('cluster.view') && (
        <Card title="Storages">
          <Loaded query={query}>{({ storages }) => <List storages={storages} edited={edited} />}</Loaded>
        </Card>
      )}
      {can('cluster.view') && <Ceph />}
      {can('cluster.view') && <Luns edits={edits} edited={edited} />}
      {canAnywhere('vm.export') && <Exports />}
      <Disks />
    </Page>
  );
}

function List({ storages, edited }: { storages: Storage[]; edited: () => void }) {
  return (
    <Table
      label="Storages"
      rows={storages}
      rowKey={(it) => it.name}
      columns={[
        {
          title: 'Name',
          cell: (it) => (
            <a class="strong" href={path`/storages/${it.name}`}>
              {it.name}
            </a>
          ),
        },
        { title: 'Status', cell: (it) => <Health storage={it} /> },
        storages.some((it) => it.lun) && { title: 'Served by', cell: (it) => it.lun?.server },
        { title: 'Used', cell: (it) => it.total_bytes > 0 && <Space storage={it} /> },
        { title: 'Full in', kind: 'number', cell: fullIn, sort: (it) => it.full_in_s ?? Number.MAX_SAFE_INTEGER },
        { title: 'Provisioned', kind: 'number', cell: (it) => bytes(it.provisioned_bytes) },
        { title: 'New disks', cell: (it) => (it.encrypt ? 'Encrypted' : 'Plain') },
        { title: 'Path', kind: 'text', cell: (it) => <span class="mono">{it.path}</span> },
        rowMenu(
          (it: Storage) => it.name,
          (it) => [encryptionDefault(it, edited), removal(it, edited)],
        ),
      ]}
    />
  );
}

function Health({ storage: { checks, low_on_space, lun } }: { storage: Storage }) {
  const trouble = lun && lunTrouble(lun);
  // Every check fails while the LUN is not served.
  if (trouble && lun.condition !== 'served') return <Badge tone={trouble.tone}>{trouble.text}</Badge>;
  const failed = checks.filter((it) => it.problem).length;
  if (failed > 0) return <Badge tone="error">Fails on {plural(failed, 'node')}</Badge>;
  if (low_on_space) return <Badge tone="warn">Low on space</Badge>;
  if (trouble) return <Badge tone={trouble.tone}>{trouble.text}</Badge>;
  return checks.length > 0 ? <Badge tone="ok">Healthy</Badge> : <Badge>No node is online</Badge>;
}

function Space({ storage: { name, total_bytes, free_bytes } }: { storage: Storage }) {
  const used = total_bytes - free_bytes;
  return (
    <Meter
      label={`Space used on ${name}`}
      value={used}
      max={total_bytes}
      text={`${bytes(used)} of ${bytes(total_bytes)}`}
    />
  );
}

function fullIn({ full_in_s }: Storage): string {
  return full_in_s === null ? '' : roughly(Math.max(full_in_s, 1) * 1000);
}

function growth({ growth_bytes_per_day: perDay }: Storage): string {
  if (perDay === null) return 'Its growth is still being measured';
  return perDay > 0 ? `Grows by ${bytes(perDay)} a day` : 'Its used space does not grow';
}

function removal({ name, path: directory, lun }: Storage, edited: () => void) {
  const effect = lun
    ? `All nodes unmount LUN ${lun.wwid}, and it stays reserved for this cluster. Adding it again brings its files back.`
    : `The cluster stops using ${directory}. No file is deleted.`;
  return (
    can('storage.manage') &&
    name !== 'default' &&
    confirmItem({
      action: 'Remove',
      subject: `storage ${name}`,
      consequence: `${effect} A storage that holds managed disks or images cannot be removed.`,
      run: () =>
        api
          .DELETE('/storages/{name}', { params: { path: { name } } })
          .then(edited)
          .then(() => navigate('/storages')),
    })
  );
}

function Detail({ storage, edited }: { storage: Storage; edited: () => void }) {
  const actions = (
    <>
      <AddButton allowed={can('volume.manage')} dialog={<CreateDisk storage={storage.name} />}>
        Create disk
      </AddButton>
      <Menu
        label="More actions"
        items={[
          encryptionDefault(storage, edited),
          can('storage.manage') &&
            storage.name === 'default' &&
            dialogItem('Move', 'migrate', <MoveStorage edited={edited} />),
          removal(storage, edited),
        ]}
      />
    </>
  );
  return (
    <Page
      title={storage.name}
      parent={{ label: 'Storage', href: '/storages' }}
      badge={<Health storage={storage} />}
      description={<span class="mono">{storage.path}</span>}
      actions={actions}
    >
      <div class="stats">
        <Stat label="Free" value={bytes(storage.free_bytes)}>
          <Space storage={storage} />
        </Stat>
        <Stat label="Full in" value={fullIn(storage) || '–'}>
          {growth(storage)}
        </Stat>
        <Stat label="Provisioned" value={bytes(storage.provisioned_bytes)}>
          Disks take space only as they are written
        </Stat>
      </div>
      {storage.lun && <LunServer lun={storage.lun} />}
      <Card title="Checks" description="Each online node tests that it sees this storage.">
        <Table
          label="Checks"
          rows={storage.checks}
          empty={<Empty icon="node" title="No node is online" />}
          columns={[
            { title: 'Node', cell: (it) => <a href={path`/nodes/${it.node}`}>{it.node}</a> },
            {
              title: 'Result',
              cell: (it) => <Badge tone={it.problem ? 'error' : 'ok'}>{it.problem ? 'Failed' : 'Passed'}</Badge>,
            },
            { title: 'Problem', kind: 'text', cell: (it) => sentence(it.problem) },
          ]}
        />
      </Card>
      <Disks storage={storage.name} />
    </Page>
  );
}

export function AddStorage({ edited }: { edited: () => void }) {
  const { values, bind } = useForm({ name: '', path: '' });
  return (
    <FormDialog
      title="Add a storage"
      action="Add"
      onSubmit={() => api.POST('/storages', { body: values }).then(edited)}
    >
      <NameField {...bind('name')} />
      <TextField
        label="Path"
        required
        pattern="/.*"
        placeholder="/mnt/fast"
        hint="A shared directory that is mounted at this path on every node. Each node checks it first. For a LUN, use Storage › SAN LUNs."
        {...bind('path')}
      />
    </FormDialog>
  );
}

function MoveStorage({ edited }: { edited: () => void }) {
  const { values, bind } = useForm({ path: '' });
  const then = ({ notes }: Schema<'WorkProgress'>) => {
    toastWarnings(notes);
    edited();
  };
  return (
    <FormDialog
      title="Move the default storage"
      action="Move"
      onSubmit={() => startWork('Move the default storage', { route: '/cluster/move-storage', body: values }, { then })}
    >
      <TextField
        label="New path"
        required
        pattern="/.*"
        hint="An empty directory that every node mounts. Stop all VMs first."
        {...bind('path')}
      />
    </FormDialog>
  );
}
