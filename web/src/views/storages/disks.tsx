import type { ComponentChildren } from 'preact';
import { useState } from 'preact/hooks';
import { api } from '../../api/client';
import { bytes, GIB } from '../../format';
import { matchesAll } from '../../search';
import { setSearch, useSearch } from '../../state/router';
import { can, poolsWith } from '../../state/session';
import { startWork } from '../../state/work';
import {
  Card,
  Checkbox,
  Empty,
  FormDialog,
  Loaded,
  NumberField,
  SearchField,
  SelectField,
  Table,
  Tag,
  Time,
  useForm,
  type Option,
} from '../../ui';
import { dialogItem, rowMenu } from '../shared/actions';
import { NameField, StorageField, usePools } from '../shared/fields';
import { Links, vmLink } from '../shared/lists';
import { keyExport } from './encryption';
import { deletion, storageLink, useVolumes, VolumeName, type Volume } from './volumes';

/** A size in GiB as whole sectors. */
const toBytes = (gib: number) => Math.ceil((gib * GIB) / 512) * 512;

export function Disks({ storage }: { storage?: string }) {
  const query = useVolumes('disk');
  const search = useSearch().get('q') ?? '';
  const matches = (it: Volume) =>
    (!storage || it.storage === storage) && matchesAll(search, it.name, it.pool, ...it.used_by);
  const empty = (
    <Empty icon="storage" title={search ? 'No disk matches' : 'No managed disks'}>
      {!search && 'A VM that is created from an image gets one. You can also create a disk here and attach it to a VM.'}
    </Empty>
  );
  return (
    <Card
      title="Managed disks"
      actions={<SearchField label="Search disks" value={search} onChange={(q) => setSearch({ q })} />}
    >
      <Loaded query={query}>{(disks) => <DiskTable disks={disks.filter(matches)} empty={empty} />}</Loaded>
    </Card>
  );
}

function DiskTable({ disks, empty }: { disks: Volume[]; empty: ComponentChildren }) {
  const actions = (disk: Volume) => [
    can('volume.manage', disk.pool) && disk.state === 'ready' && dialogItem('Grow', 'plus', <Grow disk={disk} />),
    can('volume.manage', disk.pool) && disk.state === 'ready' && dialogItem('Rename', 'edit', <Rename disk={disk} />),
    keyExport(disk),
    deletion(disk, `The disk and its ${bytes(disk.bytes)} of data are deleted permanently.`),
  ];
  return (
    <Table
      label="Managed disks"
      rows={disks}
      rowKey={(it) => it.name}
      empty={empty}
      columns={[
        { title: 'Name', cell: (it) => <VolumeName volume={it} />, sort: (it) => it.name },
        { title: 'Size', kind: 'number', cell: (it) => bytes(it.bytes) },
        {
          title: 'Used by',
          cell: (it) => (it.used_by.length > 0 ? <Links names={it.used_by} href={vmLink} /> : <Tag>Unattached</Tag>),
        },
        { title: 'Storage', cell: storageLink },
        disks.some((it) => it.pool) && { title: 'Pool', cell: (it) => it.pool },
        { title: 'Source', kind: 'text', cell: (it) => it.source },
        { title: 'Created', cell: (it) => <Time ms={it.created_at_ms} /> },
        rowMenu((it: Volume) => it.name, actions),
      ]}
    />
  );
}

export function CreateDisk({ storage = '' }: { storage?: string }) {
  const everywhere = can('volume.manage');
  const granted = poolsWith('volume.manage');
  const all = usePools().map((it) => it.name);
  const pools: Option[] = everywhere ? [['', 'None'], ...all] : granted;
  const { values, bind } = useForm({
    name: '',
    storage,
    gib: 0,
    image: '',
    encrypt: false,
    pool: everywhere ? '' : (granted[0] ?? ''),
  });
  const images = useVolumes('image').data?.filter((it) => it.state === 'ready') ?? [];
  const { gib, ...rest } = values;
  const create = () =>
    startWork(`Create disk ${values.name}`, { route: '/disks', body: { ...rest, bytes: toBytes(gib) } });
  return (
    <FormDialog title="Create a disk" action="Create" onSubmit={create}>
      <NameField {...bind('name')} />
      <div class="fields">
        <SelectField
          label="Contents"
          options={[['', 'Empty'], ...images.map((it): Option => [it.name, `Image ${it.name}`])]}
          {...bind('image')}
        />
        <NumberField
          label="Size (GiB)"
          step="any"
          required={!values.image}
          placeholder={values.image ? 'As the image' : 'Such as 20'}
          {...bind('gib')}
          field="bytes"
        />
      </div>
      <div class="fields">
        <StorageField pool={values.pool} {...bind('storage')} />
        {all.length > 0 && <SelectField label="Pool" options={pools} {...bind('pool')} />}
      </div>
      <Checkbox label="Encrypt it" {...bind('encrypt')} />
    </FormDialog>
  );
}

function Rename({ disk: { name } }: { disk: Volume }) {
  const { values, bind } = useForm({ new_name: name });
  const rename = () => api.POST('/disks/{name}/rename', { params: { path: { name } }, body: values });
  return (
    <FormDialog title={`Rename disk ${name}`} action="Rename" disabled={values.new_name === name} onSubmit={rename}>
      <NameField label="New name" {...bind('new_name')} field="name" />
      <p>Its VM and its checkpoints keep the disk. Change the name in your files for bell apply too.</p>
    </FormDialog>
  );
}

function Grow({ disk: { name, bytes: size } }: { disk: Volume }) {
  const [gib, setGib] = useState(Math.floor(size / GIB) + 1);
  const grow = () => api.POST('/disks/{name}/resize', { params: { path: { name } }, body: { bytes: toBytes(gib) } });
  return (
    <FormDialog title={`Grow disk ${name}`} action="Grow" disabled={toBytes(gib) <= size} onSubmit={grow}>
      <NumberField
        label="New size (GiB)"
        step="any"
        required
        hint={`It has ${bytes(size)} now.`}
        field="bytes"
        value={gib}
        onChange={setGib}
      />
      <p>
        A disk cannot shrink again. A running guest sees the new size at once; its partitions and file systems must be
        grown from inside.
      </p>
    </FormDialog>
  );
}
