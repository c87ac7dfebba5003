import { api, BASE, ok } from '../../api/client';
import type { Schema, Vm } from '../../api/types';
import { bytes, GIB, MIB } from '../../format';
import { nameOf } from '../../parts/names';
import { useQuery } from '../../state/query';
import { path } from '../../state/router';
import { can } from '../../state/session';
import { toastWarnings } from '../../state/toasts';
import { startWork } from '../../state/work';
import {
  Button,
  Card,
  Checkbox,
  Confirm,
  FormDialog,
  Loaded,
  Menu,
  NumberField,
  openDialog,
  SelectField,
  Table,
  TextField,
  useForm,
} from '../../ui';
import { confirmItem } from '../shared/actions';
import { about, changeHardware, isOff, type Seen } from './requests';
import { pick, useResources, volumes, within } from './resources';

type Disk = Schema<'Disk'>;
type Volume = Schema<'Volume'>;

function diskName(vm: Vm, { path }: Disk): string {
  return vm.managed_disks[path] ?? (path === vm.seed ? 'cloud-init seed' : path);
}

function limits({ mib_s, iops }: Disk): string {
  return [mib_s && `${mib_s} MiB/s`, iops && `${iops} IOPS`].filter(Boolean).join(', ');
}

async function managedDisks(vm: Vm): Promise<Volume[]> {
  const find = (name: string) =>
    ok(api.GET('/volumes', { params: { query: { kind: 'disk', filter: [`name=${name}`] } } }));
  return (await Promise.all(Object.values(vm.managed_disks).map(find))).flatMap((it) => it.volumes);
}

export function useManagedDisks(vm: Vm): Volume[] | undefined {
  return useQuery(() => managedDisks(vm), [vm.managed_disks]).data;
}

export function Disks({ seen, managed }: { seen: Seen; managed: Volume[] | undefined }) {
  const { vm } = seen;
  const volume = (disk: Disk) => managed?.find((it) => it.path === disk.path);
  const editable = can('vm.edit', vm.pool);
  const add = editable && (
    <Button
      small
      icon="plus"
      onClick={() => openDialog(<AddDisk seen={seen} encrypt={!!managed?.some((it) => it.encrypted)} />)}
    >
      Add disk
    </Button>
  );
  return (
    <Card title="Disks" actions={add}>
      <Table
        label="Disks"
        rows={vm.spec?.disks.filter((disk) => !['cdrom', 'nvram'].includes(disk.bus)) ?? []}
        rowKey={(disk) => disk.path}
        empty={<p class="muted">No disks</p>}
        columns={[
          { title: 'Disk', kind: 'text', cell: (disk) => <span class="strong">{diskName(vm, disk)}</span> },
          { title: 'Size', kind: 'number', cell: (disk) => volume(disk) && bytes(volume(disk)?.bytes ?? 0) },
          { title: 'Storage', cell: (disk) => volume(disk)?.storage },
          { title: 'Bus', cell: (disk) => (disk.bus === 'sata' ? 'SATA' : 'virtio') },
          { title: 'Access', cell: (disk) => (disk.read_only ? 'Read only' : 'Read and write') },
          { title: 'Encrypted', cell: (disk) => volume(disk)?.encrypted && 'Yes' },
          { title: 'Limits', cell: limits },
          can('vm.export', vm.pool) &&
            (isOff(vm) || vm.state === 'saved') && {
              title: 'Raw file',
              cell: (disk) => (
                <a
                  download={`${volume(disk)?.name ?? 'disk'}.raw`}
                  href={BASE + path`/vms/${vm.id}/disk-data?path=${disk.path}`}
                >
                  Download
                </a>
              ),
            },
          editable && {
            title: 'Actions',
            kind: 'actions',
            cell: (disk) => <DiskMenu seen={seen} disk={disk} volume={volume(disk)} />,
          },
        ]}
      />
    </Card>
  );
}

function DiskMenu({ seen, disk, volume }: { seen: Seen; disk: Disk; volume: Volume | undefined }) {
  const name = diskName(seen.vm, disk);
  const detach = () =>
    openDialog(
      <Confirm
        title={`Detach ${name}`}
        action="Detach"
        onSubmit={() => changeHardware(seen, { remove_disks: [disk.path] })}
      >
        The guest loses this disk, so unmount it first. Its data is kept.
      </Confirm>,
    );
  return (
    <Menu
      small
      label={`Actions for ${name}`}
      items={[
        !!volume &&
          can('volume.manage', seen.vm.pool) && {
            label: 'Grow…',
            onSelect: () => openDialog(<Grow volume={volume} />),
          },
        { label: 'Set limits…', onSelect: () => openDialog(<Limits seen={seen} disk={disk} />) },
        can('storage.manage') &&
          !disk.read_only && {
            label: 'Move or encrypt…',
            onSelect: () => openDialog(<Move vm={seen.vm} disk={disk} />),
          },
        can('host.paths') &&
          !isOff(seen.vm) &&
          confirmItem({
            action: 'Accept the replaced file',
            subject: `of ${name}`,
            icon: 'check',
            consequence:
              'The guest continues on the file that is now at this path. Unless that is an exact copy, its file systems will be damaged.',
            run: () => api.POST('/vms/{vm}/accept-disk', { ...about(seen.vm), body: { path: disk.path } }),
          }),
        { label: 'Detach…', danger: true, onSelect: detach },
      ]}
    />
  );
}

function Grow({ volume: { name, bytes: size } }: { volume: Volume }) {
  const least = Math.floor(size / GIB) + 1;
  const { values, bind } = useForm({ gib: least });
  const grow = () =>
    api.POST('/disks/{name}/resize', { params: { path: { name } }, body: { bytes: values.gib * GIB } });
  return (
    <FormDialog title={`Grow ${name}`} action="Grow" onSubmit={grow}>
      <NumberField
        label="New size (GiB)"
        hint={`It has ${bytes(size)} now. A disk cannot shrink again.`}
        required
        min={least}
        {...bind('gib')}
        field="bytes"
      />
    </FormDialog>
  );
}

function Move({ vm, disk }: { vm: Vm; disk: Disk }) {
  const resources = useResources().data;
  const { values, bind } = useForm({ storage: '', encrypt: false, all: false, keep_source: false, mib_s: 0 });
  const { mib_s, ...rest } = values;
  const body = { ...rest, disk: values.all ? '' : disk.path, bytes_per_s: mib_s * MIB };
  const title = `Move or encrypt ${diskName(vm, disk)}`;
  const move = () =>
    startWork<Schema<'WorkProgress'>>(
      title,
      { route: path`/vms/${vm.id}/move-disk`, body },
      { then: (it) => toastWarnings(it.move_notes) },
    );
  return (
    <FormDialog title={title} action="Start" disabled={!values.storage && !values.encrypt} onSubmit={move}>
      <div class="fields">
        <SelectField
          label="Storage"
          options={[['', 'The same'], ...(resources ? within(resources, vm.pool).storages : [])]}
          {...bind('storage')}
        />
        <NumberField label="Limit (MiB/s)" placeholder="No limit" {...bind('mib_s')} />
      </div>
      <Checkbox label="Encrypt it" hint="Older copies stay plain, and are listed at the end." {...bind('encrypt')} />
      <Checkbox label="Include the VM's other disks and its NVRAM" {...bind('all')} />
      <Checkbox label="Keep the source as an unattached disk" {...bind('keep_source')} />
      <p>A running VM keeps running.</p>
    </FormDialog>
  );
}

function Limits({ seen, disk }: { seen: Seen; disk: Disk }) {
  const { values, bind } = useForm({ mib_s: disk.mib_s, iops: disk.iops });
  const save = () => changeHardware(seen, { set_disks: [{ ...disk, ...values }] });
  return (
    <FormDialog title={`Limits of ${diskName(seen.vm, disk)}`} action="Save" onSubmit={save}>
      <div class="fields">
        <NumberField label="Throughput (MiB/s)" placeholder="No limit" {...bind('mib_s')} />
        <NumberField label="Requests per second" placeholder="No limit" {...bind('iops')} />
      </div>
    </FormDialog>
  );
}

function AddDisk({ seen, encrypt }: { seen: Seen; encrypt: boolean }) {
  const { vm } = seen;
  const resources = useResources().data;
  const unused = useQuery(async () =>
    (await volumes('disk')).filter((it) => it.used_by.length === 0 && it.pool === vm.pool),
  );
  const { values, set, bind } = useForm({ path: '', name: `${nameOf(vm)}-data`, gib: 10, storage: '', encrypt });
  const storages = resources ? within(resources, vm.pool).storages : [];
  const storage = pick(values.storage, storages);
  const mayCreate = can('volume.manage', vm.pool);

  const create = async () => {
    const body = {
      name: values.name,
      bytes: values.gib * GIB,
      storage,
      pool: vm.pool,
      encrypt: values.encrypt,
      keep_running: true,
    };
    const path = (await ok(api.POST('/disks', { body }))).volume?.path ?? '';
    // If attaching fails, the next attempt uses this disk.
    set({ path });
    return path;
  };
  const add = async () =>
    changeHardware(seen, { add_disks: [{ path: values.path || (await create()), format: 'raw' }] });
  return (
    <FormDialog title={`Add a disk to ${nameOf(vm)}`} action="Add" disabled={!values.path && !mayCreate} onSubmit={add}>
      <Loaded query={unused}>
        {(disks) => (
          <SelectField
            label="Disk"
            options={[
              ['', mayCreate ? 'A new, empty disk' : 'Choose a disk'],
              ...disks.map((it) => [it.path, `${it.name} (${bytes(it.bytes)})`] as const),
            ]}
            {...bind('path')}
          />
        )}
      </Loaded>
      {!values.path && mayCreate && (
        <>
          <TextField label="Name" required {...bind('name')} />
          <div class="fields">
            <NumberField label="Size (GiB)" required min={1} {...bind('gib')} field="bytes" />
            <SelectField label="Storage" options={storages} {...bind('storage')} value={storage} />
          </div>
          <Checkbox label="Encrypt it" {...bind('encrypt')} />
        </>
      )}
    </FormDialog>
  );
}
