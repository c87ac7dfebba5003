import type { Hardware, Vm } from '../../api/types';
import { bytes } from '../../format';
import { nameOf } from '../../parts/names';
import { can } from '../../state/session';
import {
  Button,
  Card,
  Checkbox,
  Confirm,
  Facts,
  FormDialog,
  Loaded,
  Notice,
  openDialog,
  SelectField,
  useForm,
} from '../../ui';
import { changed, changeHardware, isOff, type Seen } from './requests';
import { pick, useResources, within } from './resources';

export const FIRMWARES = [
  ['bios', 'BIOS'],
  ['uefi', 'UEFI'],
] as const;
export const DISPLAYS = [
  ['none', 'None'],
  ['vga', 'VGA'],
] as const;

export const hasDisplay = (vm: Vm) => vm.spec?.hardware?.display === 'vga';

/** The serial number that puts a CD into the second drive. */
export const SECOND_CD_SERIAL = 'bellwether-cd2';
const MACHINES = ['virt-1.1', 'virt-1.2', 'virt-1.3', 'pc-1.1', 'pc-1.2', 'pc-1.3'];

const machineOf = (spec: Vm['spec']) => `${spec?.hardware?.machine ?? 'virt-1'}.${spec?.machine_revision || 1}`;

/** The CD in each drive that the VM has. */
function drivesOf({ spec, cdrom_image, second_cdrom_image }: Vm) {
  const path = (isSecond: boolean) =>
    spec?.disks.find((it) => it.bus === 'cdrom' && (it.serial === SECOND_CD_SERIAL) === isSecond)?.path;
  const drives = [
    { key: 'cdrom', label: 'CD', cd: cdrom_image || path(false) },
    { key: 'second_cdrom', label: 'second CD', cd: second_cdrom_image || path(true) },
  ] as const;
  return spec?.hardware?.machine === 'pc-1' ? drives.slice(0, spec.machine_revision > 1 ? 2 : 1) : [];
}

export function Machine({ seen }: { seen: Seen }) {
  const { vm } = seen;
  const hardware = vm.spec?.hardware;
  const drives = drivesOf(vm);
  const eject = ({ key, cd }: (typeof drives)[number]) => (
    <Confirm title={`Eject ${cd}`} action="Eject" onSubmit={() => changeHardware(seen, { [key]: {} })}>
      The guest loses the CD, even if it is using it.
    </Confirm>
  );
  const actions = can('vm.edit', vm.pool) && (
    <>
      {drives.length > 0 && (
        <Button small onClick={() => openDialog(<InsertCd seen={seen} />)}>
          Insert CD…
        </Button>
      )}
      {drives.map(
        (drive) =>
          drive.cd && (
            <Button key={drive.key} small onClick={() => openDialog(eject(drive))}>
              Eject {drive.label}…
            </Button>
          ),
      )}
      <Button small icon="edit" onClick={() => openDialog(<EditMachine seen={seen} />)}>
        Edit machine
      </Button>
    </>
  );
  return (
    <Card title="Machine" actions={actions}>
      {hardware?.machine === 'pc-1' ? (
        <Facts
          items={[
            ['Type', machineOf(vm.spec)],
            ['Firmware', hardware.firmware === 'uefi' ? 'UEFI' : 'BIOS'],
            hardware.firmware === 'uefi' && ['Secure Boot', hardware.secure_boot ? 'On' : 'Off'],
            ['Display', hasDisplay(vm) ? 'VGA' : 'None'],
            ['CD drive', drives[0]?.cd ?? 'Empty'],
            !!drives[1]?.cd && ['Second CD', drives[1].cd],
            ['Boot order', hardware.boot_order.join(', ') || 'disk, cdrom'],
            ['TPM', hardware.tpm ? '2.0' : 'None'],
            ['Hyper-V enlightenments', hardware.hyperv ? 'On' : 'Off'],
          ]}
        />
      ) : (
        <Facts items={[['Type', `${machineOf(vm.spec)}: virtio devices and a serial port`]]} />
      )}
    </Card>
  );
}

function InsertCd({ seen }: { seen: Seen }) {
  const query = useResources();
  const { values, bind } = useForm({ image: '', isSecond: false });
  const images = query.data ? within(query.data, seen.vm.pool).images : [];
  const image = pick(
    values.image,
    images.map((it) => it.name),
  );
  const insert = () => changeHardware(seen, { [values.isSecond ? 'second_cdrom' : 'cdrom']: { image } });
  return (
    <FormDialog title={`Insert a CD into ${nameOf(seen.vm)}`} action="Insert" disabled={!image} onSubmit={insert}>
      <Loaded query={query}>
        {() => (
          <SelectField
            label="Image"
            hint="It must be an ISO file. It replaces the CD that is in the drive."
            options={images.map((it) => [it.name, `${it.name} (${bytes(it.bytes)})`])}
            {...bind('image')}
            value={image}
          />
        )}
      </Loaded>
      {drivesOf(seen.vm).length > 1 && <Checkbox label="Use the second drive" {...bind('isSecond')} />}
    </FormDialog>
  );
}

function EditMachine({ seen }: { seen: Seen }) {
  const spec = seen.vm.next_spec ?? seen.vm.spec;
  const hardware = spec?.hardware;
  const old = {
    type: machineOf(spec),
    secure_boot: !!hardware?.secure_boot,
    update_firmware: false,
    firmware: hardware?.firmware || 'bios',
    display: hardware?.display || 'none',
    tpm: !!hardware?.tpm,
    hyperv: !!hardware?.hyperv,
    order: hardware?.boot_order.join(', ') || 'disk, cdrom',
  };
  const { values, bind } = useForm(old);
  const save = () => {
    const { order, type, ...others } = changed(old, values);
    const [machine, revision] = type?.split('.') ?? [];
    return changeHardware(seen, {
      ...others,
      machine: machine as Hardware['machine'] | undefined,
      machine_revision: Number(revision ?? 0),
      boot_order: order ? { devices: order.split(', ') as Hardware['boot_order'] } : undefined,
    });
  };
  const orders = new Set([old.order, 'disk, cdrom', 'cdrom, disk', 'disk, network', 'network, disk']);
  return (
    <FormDialog title={`Machine of ${nameOf(seen.vm)}`} action="Save" onSubmit={save}>
      <SelectField
        label="Type"
        hint="The settings below need pc-1. The last number is the revision."
        options={MACHINES}
        {...bind('type')}
        field="machine"
      />
      <div class="fields">
        <SelectField label="Firmware" options={FIRMWARES} {...bind('firmware')} />
        <SelectField label="Display" hint="VGA gives it a screen." options={DISPLAYS} {...bind('display')} />
        <SelectField label="Boot order" options={[...orders]} {...bind('order')} />
      </div>
      <Checkbox
        label="Secure Boot"
        hint="With UEFI and Microsoft's keys. The guest's kernel can change the keys."
        {...bind('secure_boot')}
      />
      {spec?.keeps_firmware && (
        <Checkbox
          label="Update the firmware"
          hint="This changes the measured boot, so suspend BitLocker first."
          {...bind('update_firmware')}
        />
      )}
      <Checkbox label="TPM 2.0" hint="Windows 11 and BitLocker need one." {...bind('tpm')} />
      <Checkbox label="Hyper-V enlightenments" hint="For Windows guests." {...bind('hyperv')} />
      {!isOff(seen.vm) && <Notice>The change takes effect after the VM's next stop.</Notice>}
    </FormDialog>
  );
}
