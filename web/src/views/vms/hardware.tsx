import { api } from '../../api/client';
import type { Schema, Vm } from '../../api/types';
import { mib, toHex } from '../../format';
import { nameOf } from '../../parts/names';
import { can } from '../../state/session';
import { act } from '../../state/toasts';
import {
  Badge,
  Button,
  Card,
  Confirm,
  Facts,
  FormDialog,
  Group,
  Loaded,
  Menu,
  Notice,
  NumberField,
  openDialog,
  SelectField,
  Table,
  TextField,
  useForm,
} from '../../ui';
import { Disks, useManagedDisks } from './disks';
import { Machine } from './machine';
import { about, changed, changeHardware, isOff, type Seen } from './requests';
import { nicOn, pick, useResources, within } from './resources';
import { NamedSettings } from './settings';

const MODEL_HINT = 'The VM can migrate only to nodes that have all features of its model.';
const CPU_MODELS = ['common', 'host', 'x86-64-v2', 'x86-64-v3', 'x86-64-v4'];

export function Hardware({ seen }: { seen: Seen }) {
  const { spec, pool, next_changes } = seen.vm;
  const managed = useManagedDisks(seen.vm);
  if (!spec) return null;
  const edit = can('vm.edit', pool) && (
    <Button small icon="edit" onClick={() => openDialog(<EditSize seen={seen} />)}>
      Edit
    </Button>
  );
  return (
    <>
      {next_changes.length > 0 && (
        <Notice title="These changes take effect after its next stop">{next_changes.join('; ')}</Notice>
      )}
      <Card title="CPU and memory" actions={edit}>
        <Facts
          items={[
            ['vCPUs', spec.vcpus],
            ['CPU model', spec.cpu || 'common', MODEL_HINT],
            ['Memory', mib(spec.memory_mib)],
            (spec.max_vcpus > 0 || spec.max_memory_mib > 0) && [
              'Can grow to',
              `${spec.max_vcpus || spec.vcpus} vCPUs, ${mib(spec.max_memory_mib || spec.memory_mib)}`,
            ],
            spec.memory_target_mib > 0 && [
              'Balloon target',
              mib(spec.memory_target_mib),
              'How much of its memory the guest is asked to use.',
            ],
            [
              'Boots from',
              spec.kernel ? <span class="mono">{`${spec.kernel} ${spec.cmdline}`}</span> : 'Its disks, by firmware',
            ],
          ]}
        />
      </Card>
      <Machine seen={seen} />
      <NamedSettings seen={seen} />
      <Disks seen={seen} managed={managed} />
      <Nics seen={seen} />
    </>
  );
}

function EditSize({ seen }: { seen: Seen }) {
  const spec = seen.vm.next_spec ?? seen.vm.spec;
  const old = {
    vcpus: spec?.vcpus ?? 1,
    memory_mib: spec?.memory_mib ?? 0,
    cpu: spec?.cpu || 'common',
    max_vcpus: spec?.max_vcpus ?? 0,
    max_memory_mib: spec?.max_memory_mib ?? 0,
  };
  const { values, bind } = useForm(old);
  return (
    <FormDialog
      title={`CPU and memory of ${nameOf(seen.vm)}`}
      action="Save"
      onSubmit={() => changeHardware(seen, changed(old, values))}
    >
      <div class="fields">
        <NumberField label="vCPUs" required min={1} max={64} {...bind('vcpus')} />
        <NumberField label="Memory (MiB)" required min={2} step={2} {...bind('memory_mib')} />
      </div>
      <SelectField label="CPU model" hint={MODEL_HINT} options={CPU_MODELS} {...bind('cpu')} />
      <Group title="Growth while it runs">
        <div class="fields">
          <NumberField
            label="Maximum vCPUs"
            hint="vCPUs can be added up to this number."
            placeholder="No growth"
            min={1}
            max={64}
            {...bind('max_vcpus')}
          />
          <NumberField
            label="Maximum memory (MiB)"
            hint="Memory can be added up to this size."
            placeholder="No growth"
            min={2}
            step={2}
            {...bind('max_memory_mib')}
          />
        </div>
      </Group>
      {!isOff(seen.vm) && (
        <Notice>
          A running VM grows at once, up to the maximum that it booted with. Any other change takes effect after the
          VM's next stop.
        </Notice>
      )}
    </FormDialog>
  );
}

/** The API leaves out a default MAC address: 02, the last four bytes of the VM's ID, and the NIC's index. */
function nicsOf({ id, spec }: Vm): Schema<'Nic'>[] {
  const byDefault = (index: number) => `02${id.slice(-8)}${toHex(Uint8Array.of(index))}`.replace(/..(?!$)/g, '$&:');
  return spec?.nics.map((nic, index) => ({ ...nic, mac: nic.mac || byDefault(index) })) ?? [];
}

export function Nics({ seen }: { seen: Seen }) {
  const { vm } = seen;
  const editable = can('vm.edit', vm.pool);
  const named = (nic: Schema<'Nic'>) => vm.networks.find((it) => it.mac === nic.mac);
  const add = editable && (
    <Button small icon="plus" onClick={() => openDialog(<AddNic seen={seen} />)}>
      Add NIC
    </Button>
  );
  return (
    <Card title="NICs" actions={add}>
      <Table
        label="NICs"
        rows={nicsOf(vm)}
        rowKey={(nic) => nic.mac}
        empty={<p class="muted">No NICs</p>}
        columns={[
          {
            title: 'Network',
            cell: (nic) => <span class="strong">{named(nic)?.network || nic.bridge || nic.tap}</span>,
          },
          { title: 'MAC address', cell: (nic) => <span class="mono">{nic.mac}</span> },
          { title: 'Model', cell: (nic) => nic.model || 'virtio' },
          { title: 'Address', cell: (nic) => named(nic)?.address },
          { title: 'VLAN', cell: (nic) => nic.vlan > 0 && nic.vlan },
          nicsOf(vm).some((nic) => nic.trunk) && { title: 'Trunk', cell: (nic) => nic.trunk },
          {
            title: 'Link',
            cell: (nic) => (nic.link === 'down' ? <Badge tone="warn">Down</Badge> : <Badge tone="ok">Up</Badge>),
          },
          editable && { title: 'Actions', kind: 'actions', cell: (nic) => <NicMenu seen={seen} nic={nic} /> },
        ]}
      />
    </Card>
  );
}

function NicMenu({ seen, nic: { mac, link } }: { seen: Seen; nic: Schema<'Nic'> }) {
  const setLink = (up: boolean) => api.POST('/vms/{vm}/link', { ...about(seen.vm), body: { mac, up } });
  const confirm = (action: string, consequence: string, run: () => Promise<unknown>) => () =>
    openDialog(
      <Confirm title={`${action} NIC ${mac}`} action={action} onSubmit={run}>
        {consequence}
      </Confirm>,
    );
  const disconnect = confirm('Disconnect', 'The guest sees the cable as unplugged until you connect it.', () =>
    setLink(false),
  );
  const remove = confirm('Remove', 'The guest loses this NIC and its connections.', () =>
    changeHardware(seen, { remove_nics: [mac] }),
  );
  return (
    <Menu
      small
      label={`Actions for ${mac}`}
      items={[
        link === 'down'
          ? { label: 'Connect', onSelect: () => act(() => setLink(true)) }
          : { label: 'Disconnect…', onSelect: disconnect },
        { label: 'Remove…', danger: true, onSelect: remove },
      ]}
    />
  );
}

function AddNic({ seen }: { seen: Seen }) {
  const query = useResources();
  const { values, bind } = useForm({ network: '', trunk: '' });
  const networks = query.data ? within(query.data, seen.vm.pool).networks : [];
  const names = networks.map((it) => it.name);
  const network = pick(values.network, names);
  const takesTrunk = can('host.paths') && networks.some((it) => it.name === network && it.kind === 'bridge');
  const trunk = takesTrunk ? values.trunk.trim() : '';
  const add = () => changeHardware(seen, { add_nics: nicOn(networks, network).map((nic) => ({ ...nic, trunk })) });
  return (
    <FormDialog title={`Add a NIC to ${nameOf(seen.vm)}`} action="Add" disabled={!network} onSubmit={add}>
      <Loaded query={query}>
        {() => (
          <SelectField
            label="Network"
            hint={!network && 'This VM may use no network.'}
            options={names}
            {...bind('network')}
            value={network}
          />
        )}
      </Loaded>
      {takesTrunk && (
        <TextField
          label="Trunk"
          hint="The VLANs whose tagged frames the NIC carries, such as 10,20-29, or all."
          placeholder="None"
          {...bind('trunk')}
        />
      )}
    </FormDialog>
  );
}
