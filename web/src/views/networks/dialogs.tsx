import { useState } from 'preact/hooks';
import { api } from '../../api/client';
import type { Schema } from '../../api/types';
import { lines, plural } from '../../format';
import { compareNames } from '../../search';
import { hasVersion } from '../../state/session';
import { Checkbox, FormDialog, Notice, NumberField, SelectField, TextArea, TextField, useForm } from '../../ui';
import { NameField } from '../shared/fields';
import { OneVmPicker } from '../shared/vm-picker';

export type Network = Schema<'Network'>;

export const KINDS: Record<string, { label: string; text: string }> = {
  nat: { label: 'NAT', text: 'A private subnet with DHCP and DNS, whose VMs reach the outside through a node.' },
  isolated: { label: 'Isolated', text: 'A private subnet with DHCP and DNS, whose VMs reach only each other.' },
  bridge: { label: 'Bridge', text: 'An existing bridge of the nodes, which connects VMs to your own network.' },
};

const FILTER_HINT = 'A VM can send only from the address that DHCP gives it, and no IPv6. Routers need an exception.';
const DEFAULT_KIND = 'nat' as Network['kind'];
const DEFAULT_PROTOCOL = 'tcp' as 'tcp' | 'udp';

export function CreateNetwork() {
  const { values, bind } = useForm({
    name: '',
    kind: DEFAULT_KIND,
    bridge: '',
    vlan: 0,
    subnet: '',
    range: '',
    mtu: 0,
    filter_addresses: hasVersion(4),
  });
  const { name, kind, bridge, vlan, subnet, range, mtu, filter_addresses } = values;
  const body = kind === 'bridge' ? { name, kind, bridge, vlan } : { name, kind, subnet, range, mtu, filter_addresses };
  return (
    <FormDialog title="Create a network" action="Create" onSubmit={() => api.POST('/networks', { body })}>
      <NameField {...bind('name')} />
      <SelectField
        label="Kind"
        hint={KINDS[kind]?.text}
        options={Object.entries(KINDS).map(([value, it]) => [value, it.label])}
        {...bind('kind')}
      />
      {kind === 'bridge' ? (
        <div class="fields">
          <TextField label="Bridge" required placeholder="br0" {...bind('bridge')} />
          <NumberField label="VLAN" max={4094} placeholder="None" {...bind('vlan')} />
        </div>
      ) : (
        <>
          <div class="fields">
            <TextField label="Subnet" placeholder="A free /24" hint="From /16 to /29" {...bind('subnet')} />
            <NumberField label="MTU" placeholder="Automatic" {...bind('mtu')} />
          </div>
          <TextField label="Addresses for VMs" placeholder="Most of the subnet" hint="FIRST-LAST" {...bind('range')} />
          <Checkbox label="Filter addresses" hint={FILTER_HINT} {...bind('filter_addresses')} />
        </>
      )}
    </FormDialog>
  );
}

export function EditFirewall({ network: { name, firewall, members } }: { network: Network }) {
  const [text, setText] = useState(firewall.join('\n'));
  return (
    <FormDialog
      title={`Firewall of ${name}`}
      action="Apply"
      onSubmit={() => api.PUT('/firewall', { body: { network: name, rules: lines(text) } })}
    >
      <TextArea
        label="Rules"
        field="rules"
        rows={8}
        placeholder={'in,accept,tcp,port=22,address=10.0.0.0/8\nin,drop'}
        hint="One on each line: in or out, accept or drop, then optionally a protocol, port= and address=."
        value={text}
        onChange={setText}
      />
      {members.length > 0 && (
        <Notice tone="warn">The rules apply at once to {plural(members.length, 'NIC')}, after each NIC's own.</Notice>
      )}
    </FormDialog>
  );
}

export function EditAddressFilter({ network }: { network: Network }) {
  const [enabled, setEnabled] = useState(network.filter_addresses);
  const [text, setText] = useState(network.address_exceptions.map((it) => `${it.vm}=${it.addresses}`).join('\n'));
  const exceptions = lines(text).map((line) => {
    const [vm = '', addresses = ''] = line.split('=');
    return { vm: vm.trim(), addresses: addresses.trim() };
  });
  const params = { path: { network: network.name } };
  const apply = () => api.PUT('/networks/{network}/address-filter', { params, body: { enabled, exceptions } });
  return (
    <FormDialog title={`Address filter of ${network.name}`} action="Apply" onSubmit={apply}>
      <Checkbox label="Filter addresses" hint={FILTER_HINT} field="enabled" value={enabled} onChange={setEnabled} />
      <TextArea
        label="Exceptions"
        field="exceptions"
        rows={4}
        placeholder={'web-1=10.88.0.200\nrouter=0.0.0.0/0'}
        hint="One on each line: a VM, and another address or subnet that it may send from."
        value={text}
        onChange={setText}
      />
    </FormDialog>
  );
}

export function AddForward({ network: { name, members } }: { network: Network }) {
  const vms = [...new Set(members.map((it) => it.vm))].sort(compareNames);
  const { values, bind } = useForm({ protocol: DEFAULT_PROTOCOL, port: 0, vm: vms[0] ?? '', to_port: 22 });
  const add = () =>
    api.POST('/networks/{network}/forwards', { params: { path: { network: name } }, body: { forward: values } });
  return (
    <FormDialog title="Forward a port" action="Add" onSubmit={add}>
      <div class="fields">
        <SelectField
          label="Protocol"
          options={[
            ['tcp', 'TCP'],
            ['udp', 'UDP'],
          ]}
          {...bind('protocol')}
        />
        <NumberField
          label="Port of the nodes"
          required
          min={1}
          max={65535}
          placeholder="Such as 2222"
          {...bind('port')}
        />
      </div>
      <div class="fields">
        <OneVmPicker
          label="VM"
          required
          among={vms}
          hint={vms.length === 0 && 'No VM is on this network yet.'}
          {...bind('vm')}
        />
        <NumberField label="Port of the VM" required min={1} max={65535} {...bind('to_port')} />
      </div>
      <p>Whoever can reach a node can then reach this port of the VM, unless a firewall rule drops the traffic.</p>
    </FormDialog>
  );
}
