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

export function Machine({ seen }: { seen: Seen }) {
  const { vm } = seen;
  const hardware = vm.spec?.hardware;
  if (hardware?.machine !== 'pc-1') {
    return (
      <Card title="Machine">
        <Facts items={[['Type', 'virt-1: virtio devices and a serial port']]} />
      </Card>
    );
  }
  const cd = vm.cdrom_image || vm.spec?.disks.find((disk) => disk.bus === 'cdrom')?.path;
  const eject = (
    <Confirm title={`Eject ${cd}`} action="Eject" onSubmit={() => changeHardware(seen, { cdrom: {} })}>
      The guest loses the CD, even if it is using it.
    </Confirm>
  );
  const actions = can('vm.edit', vm.pool) && (
    <>
      <Button small onClick={() => openDialog(<InsertCd seen={seen} />)}>
        Insert CD…
      </Button>
      {cd && (
        <Button small onClick={() => openDialog(eject)}>
          Eject CD…
        </Button>
      )}
      <Button small icon="edit" onClick={() => openDialog(<EditMachine seen={seen} />)}>
        Edit machine
      </Button>
    </>
  );
  return (
    <Card title="Machine" actions={actions}>
      <Facts
        items={[
          ['Type', hardware.machine],
          ['Firmware', hardware.firmware === 'uefi' ? 'UEFI' : 'BIOS'],
          ['Display', hasDisplay(vm) ? 'VGA' : 'None'],
          ['CD drive', cd ?? 'Empty'],
          ['Boot order', hardware.boot_order.join(', ') || 'disk, cdrom'],
          ['TPM', hardware.tpm ? '2.0' : 'None'],
          ['Hyper-V enlightenments', hardware.hyperv ? 'On' : 'Off'],
        ]}
      />
    </Card>
  );
}

function InsertCd({ seen }: { seen: Seen }) {
  const query = useResources();
  const { values, bind } = useForm({ image: '' });
  const images = query.data ? within(query.data, seen.vm.pool).images : [];
  const image = pick(
    values.image,
    images.map((it) => it.name),
  );
  const insert = () => changeHardware(seen, { cdrom: { image } });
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
    </FormDialog>
  );
}

function EditMachine({ seen }: { seen: Seen }) {
  const hardware = (seen.vm.next_spec ?? seen.vm.spec)?.hardware;
  const old = {
    firmware: hardware?.firmware || 'bios',
    display: hardware?.display || 'none',
    tpm: !!hardware?.tpm,
    hyperv: !!hardware?.hyperv,
    order: hardware?.boot_order.join(', ') || 'disk, cdrom',
  };
  const { values, bind } = useForm(old);
  const save = () => {
    const { order, ...others } = changed(old, values);
    return changeHardware(seen, {
      ...others,
      boot_order: order ? { devices: order.split(', ') as Hardware['boot_order'] } : undefined,
    });
  };
  const orders = new Set([old.order, 'disk, cdrom', 'cdrom, disk', 'disk, network', 'network, disk']);
  return (
    <FormDialog title={`Machine of ${nameOf(seen.vm)}`} action="Save" onSubmit={save}>
      <div class="fields">
        <SelectField label="Firmware" options={FIRMWARES} {...bind('firmware')} />
        <SelectField label="Display" options={DISPLAYS} {...bind('display')} />
        <SelectField label="Boot order" options={[...orders]} {...bind('order')} />
      </div>
      <Checkbox label="TPM 2.0" {...bind('tpm')} />
      <Checkbox label="Hyper-V enlightenments" hint="For Windows guests." {...bind('hyperv')} />
      {!isOff(seen.vm) && <Notice>The change takes effect after the VM's next stop.</Notice>}
    </FormDialog>
  );
}
