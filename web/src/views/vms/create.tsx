import type { Hardware, Schema, Vm } from '../../api/types';
import { bytes, GIB, lines, mib, toHex, words } from '../../format';
import { nameOf } from '../../parts/names';
import { navigate, path } from '../../state/router';
import { can, canAnywhere } from '../../state/session';
import { toastWarnings } from '../../state/toasts';
import { startWork } from '../../state/work';
import {
  Button,
  Checkbox,
  Dialog,
  FormDialog,
  Loaded,
  Notice,
  NumberField,
  openDialog,
  SelectField,
  TextArea,
  TextField,
  useForm,
} from '../../ui';
import { DISPLAYS, FIRMWARES, SECOND_CD_SERIAL } from './machine';
import { nicOn, pick, poolsToCreateIn, useResources, VM_NAME, within, type Resources } from './resources';
import { parseTags } from './tags';

const TITLE = 'Create a VM';

const MEMORY_STEP_MIB = 2;
const EMPTY_DISK_GIB = 32;

const SYSTEMS = [
  ['', 'Choose the hardware yourself'],
  ['windows', 'Windows'],
  ['linux', 'Linux'],
  ['other', 'Other'],
] as const;
const SYSTEM_HINTS = {
  '': undefined,
  windows: 'UEFI with Secure Boot, a TPM, a screen, SATA, e1000 and a clock in local time.',
  linux: 'UEFI, a screen and virtio devices.',
  other: 'A BIOS, a screen, SATA and e1000.',
};

const BLANK = {
  name: '',
  description: '',
  pool: '',
  tags: '',
  /** Empty for none. Until the user chooses, it is the first one. */
  image: undefined as string | undefined,
  network: 'default',
  storage: '',
  vcpus: 2,
  memory_gib: 2,
  disk_gib: 0,
  from_cd: false,
  os: '' as (typeof SYSTEMS)[number][0],
  second_cd: '',
  firmware: 'bios' as Hardware['firmware'],
  display: 'none' as Hardware['display'],
  emulated: false,
  encrypt: false,
  start: true,
  user: '',
  ssh_keys: '',
  address: '',
  gateway: '',
  dns: '',
  user_data: '',
};

type Values = typeof BLANK;
type Bind = ReturnType<typeof useForm<Values>>['bind'];

export function CreateVmButton({ label = 'Create VM' }: { label?: string }) {
  if (!canAnywhere('vm.create')) return null;
  return (
    <Button kind="primary" icon="plus" onClick={() => openDialog(<Create />)}>
      {label}
    </Button>
  );
}

export function Create() {
  const query = useResources();
  if (query.data) return <CreateForm all={query.data} />;
  return (
    <Dialog wide title={TITLE}>
      <Loaded query={query}>{() => null}</Loaded>
    </Dialog>
  );
}

function request(values: Values, { networks, images }: Resources): Schema<'ProvisionRequestInput'> {
  const { name, description, pool, image = '', storage, vcpus, user, address, gateway, user_data } = values;
  const { from_cd, second_cd, os, firmware, display } = values;
  const emulated = values.emulated && !os;
  const isCopy = !!image && !from_cd;
  const isPc = !isCopy || emulated || firmware !== 'bios' || display !== 'none';
  const cd = (wanted: string, serial: string) =>
    images
      .filter((it) => from_cd && it.name === wanted)
      .map((it) => ({ path: it.path, format: 'raw', bus: 'cdrom', read_only: true, serial }) as const);
  const spec: Schema<'VmSpecInput'> = {
    name,
    vcpus,
    memory_mib: Math.round((values.memory_gib * 1024) / MEMORY_STEP_MIB) * MEMORY_STEP_MIB,
    disks: [{ format: 'raw', bus: emulated ? 'sata' : '' }, ...cd(image, ''), ...cd(second_cd, SECOND_CD_SERIAL)],
    nics: nicOn(networks, values.network).map((nic) => ({ ...nic, model: emulated ? 'e1000' : '' })),
    hardware: isPc && !os ? { machine: 'pc-1', firmware, display } : undefined,
  };
  const ssh_keys = lines(values.ssh_keys);
  const cloud_init = { user, ssh_keys, address, gateway, dns: words(values.dns), user_data: toHex(user_data) };
  return {
    vm: { spec, pool, os },
    new_disks: [{ image: isCopy ? image : '', storage, bytes: values.disk_gib * GIB }],
    cloud_init: isCopy ? cloud_init : undefined,
    edit: { description, set_tags: parseTags(values.tags) },
    encrypt: values.encrypt,
    start: values.start,
  };
}

/** What follows work that makes a VM: its page opens, unless the user has gone elsewhere. */
export function openWhenReady(name: string) {
  const from = location.href;
  return ({ notes = [] }: Partial<Schema<'WorkProgress'>>) => {
    toastWarnings(notes);
    if (location.href === from) navigate(path`/vms/${name}`);
  };
}

/**
 * An ISO, which is known by the name of its file, goes into the CD drive. Its installer needs a screen and a disk,
 * and so does a VM without an image.
 */
function suiting(image?: Schema<'Volume'>): Partial<Values> {
  const from_cd = /[.-]iso(\.(xz|gz|zst))?$/im.test(`${image?.name}\n${image?.source}`);
  if (image && !from_cd) return { from_cd, display: 'none', disk_gib: 0 };
  return { from_cd, display: 'vga', disk_gib: EMPTY_DISK_GIB };
}

function CreateForm({ all }: { all: Resources }) {
  const pools = poolsToCreateIn(all);
  const { values: typed, set, bind } = useForm({ ...BLANK, ...suiting(within(all, pick('', pools)).images[0]) });
  const pool = pick(typed.pool, pools);
  const { images, networks, storages } = within(all, pool);
  const networkNames = networks.map((it) => it.name);
  const image = pick(typed.image, [...images.map((it) => it.name), '']);
  const values = {
    ...typed,
    pool,
    image,
    from_cd: typed.from_cd && !!image,
    network: pick(typed.network, [...networkNames, '']),
    storage: pick(typed.storage, storages),
    start: typed.start && !!image && can('vm.power', pool),
  };
  const isCopy = !!image && !values.from_cd;
  const choice = (key: 'pool' | 'image' | 'network' | 'storage') => ({ ...bind(key), value: values[key] });
  const create = () =>
    startWork(
      `Create ${values.name}`,
      { route: '/provision', body: request(values, all) },
      { then: openWhenReady(values.name) },
    );

  return (
    <FormDialog wide title={TITLE} action="Create" onSubmit={create}>
      {images.length === 0 && (
        <Notice title={pool ? `Pool ${pool} has no image` : 'There is no image yet'}>
          {pool
            ? 'An administrator can grant images to the pool.'
            : 'Import one under Images, or create the VM with an empty disk.'}
        </Notice>
      )}
      <div class="fields">
        <TextField label="Name" hint="Letters, digits and hyphens." {...VM_NAME} {...bind('name')} />
        <SelectField
          label="Image"
          hint={!image && 'The VM stays stopped. Insert a CD or add a disk under its Hardware.'}
          options={[
            ...images.map((it) => [it.name, `${it.name} (${bytes(it.bytes)})`] as const),
            ['', 'None, with an empty disk'],
          ]}
          {...choice('image')}
          onChange={(next) => {
            const preset = suiting(images.find((it) => it.name === next));
            const isOtherKind = preset.from_cd !== values.from_cd || !next !== !image;
            set({ image: next, ...(isOtherKind && preset) });
          }}
        />
        {pools.some(Boolean) && (
          <SelectField
            label="Pool"
            hint={quotaLeft(all, pool)}
            options={pools.map((it) => [it, it || 'No pool'])}
            {...choice('pool')}
          />
        )}
      </div>
      {image && (
        <Checkbox
          label="Install from this image"
          hint="The image is an ISO file. It goes into the CD drive, and the disk starts empty."
          {...bind('from_cd')}
          onChange={(from_cd) => set(from_cd ? { from_cd, display: 'vga' } : { from_cd })}
        />
      )}
      <div class="fields">
        <SelectField label="Operating system" hint={SYSTEM_HINTS[values.os]} options={SYSTEMS} {...bind('os')} />
        {values.from_cd && (
          <SelectField
            label="Second CD"
            hint="For drivers or an answer file."
            options={[['', 'None'], ...images.map((it) => it.name)]}
            {...bind('second_cd')}
          />
        )}
      </div>
      <div class="fields">
        <NumberField label="vCPUs" required min={1} max={64} {...bind('vcpus')} />
        <NumberField label="Memory (GiB)" required step="any" {...bind('memory_gib')} field="memory_mib" />
        <NumberField
          label="Disk (GiB)"
          required={!isCopy}
          placeholder={isCopy ? 'As the image' : ''}
          {...bind('disk_gib')}
          field="bytes"
        />
      </div>
      <div class="fields">
        <SelectField label="Network" options={[...networkNames, ['', 'No network']]} {...choice('network')} />
        <SelectField label="Storage" options={storages} {...choice('storage')} />
      </div>
      <div class="fields">
        <TextField label="Description" placeholder="Optional" {...bind('description')} />
        <TextArea
          label="Tags"
          rows={2}
          placeholder="KEY or KEY=VALUE, one on each line"
          {...bind('tags')}
          field="set_tags"
        />
      </div>
      {!values.os && (
        <>
          <div class="fields">
            <SelectField label="Firmware" options={FIRMWARES} {...bind('firmware')} />
            <SelectField label="Display" options={DISPLAYS} {...bind('display')} />
          </div>
          <Checkbox label="SATA disk and e1000 NIC" hint="For guests without virtio drivers." {...bind('emulated')} />
        </>
      )}
      <Checkbox label="Encrypt its disks" hint="The cluster needs a recovery key." {...bind('encrypt')} />
      {isCopy && <CloudInit bind={bind} />}
      {image && can('vm.power', pool) && <Checkbox label="Start it when it is ready" {...bind('start')} />}
    </FormDialog>
  );
}

function quotaLeft(all: Resources, name: string): string | undefined {
  const { quota, used } = all.pools.find((it) => it.name === name) ?? {};
  if (!quota || !used) return undefined;
  const left = (key: keyof typeof quota) => Math.max(0, quota[key] - used[key]);
  const parts = [
    quota.vms && `${left('vms')} VMs`,
    quota.vcpus && `${left('vcpus')} vCPUs`,
    quota.memory_mib && `${mib(left('memory_mib'))} memory`,
    quota.disk_bytes && `${bytes(left('disk_bytes'))} disk`,
  ].filter(Boolean);
  return parts.length > 0 ? `Left: ${parts.join(', ')}` : undefined;
}

function CloudInit({ bind }: { bind: Bind }) {
  return (
    <>
      <h3 class="divider">First boot, with cloud-init</h3>
      <TextField label="User" placeholder="The image's default" {...bind('user')} />
      <TextArea
        label="SSH public keys"
        rows={2}
        placeholder="ssh-ed25519 AAAA…, one on each line"
        {...bind('ssh_keys')}
      />
      <details>
        <summary>Static address and user data</summary>
        <div class="stack">
          <div class="fields">
            <TextField
              label="Address"
              placeholder="DHCP"
              hint="With its prefix length. For bridges only."
              {...bind('address')}
            />
            <TextField label="Gateway" {...bind('gateway')} />
            <TextField label="DNS servers" {...bind('dns')} />
          </div>
          <TextArea label="User data" rows={5} placeholder="#cloud-config" {...bind('user_data')} />
        </div>
      </details>
    </>
  );
}

export function Clone({ vm }: { vm: Vm }) {
  const { values, bind } = useForm({ name: `${nameOf(vm)}-copy`, start: false });
  const clone = () =>
    startWork(
      `Clone ${nameOf(vm)}`,
      { route: path`/vms/${vm.id}/clone`, body: values },
      { then: openWhenReady(values.name) },
    );
  return (
    <FormDialog title={`Clone ${nameOf(vm)}`} action="Clone" onSubmit={clone}>
      <TextField
        label="Name"
        hint="The copy gets its own disks, identity and MAC addresses."
        {...VM_NAME}
        {...bind('name')}
      />
      {can('vm.power', vm.pool) && <Checkbox label="Start it when it is ready" {...bind('start')} />}
    </FormDialog>
  );
}
