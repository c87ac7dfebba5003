import { useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import type { Node } from '../../api/types';
import { plural } from '../../format';
import { useQuery } from '../../state/query';
import { navigate } from '../../state/router';
import { can } from '../../state/session';
import { act, toast, toastWarnings } from '../../state/toasts';
import { Checkbox, Confirm, FormDialog, Loaded, Notice, openDialog, TextField, useForm, type MenuItem } from '../../ui';
import { dialogItem } from '../shared/actions';
import { ForecastView, useForecast, WhatIf } from './forecast';
import { removeMember } from './members';

const about = (node: Node) => ({ params: { path: { node: node.name } }, body: {} });

export function nodeActions(node: Node): (MenuItem | false)[] {
  const { name, phase } = node;
  const maintains = can('node.maintain');
  return [
    phase === 'online' && {
      label: 'What if it fails?',
      icon: 'flask',
      onSelect: () => openDialog(<WhatIf node={name} />),
    },
    maintains &&
      phase === 'online' && { label: 'Drain…', icon: 'migrate', onSelect: () => openDialog(<Drain node={node} />) },
    maintains &&
      ['draining', 'maintenance'].includes(phase) && {
        label: 'Resume…',
        icon: 'play',
        onSelect: () => openDialog(<Resume node={node} />),
      },
    maintains &&
      node.quarantine_left_s > 0 && {
        label: 'End quarantine',
        icon: 'check',
        onSelect: () => act(() => api.POST('/nodes/{node}/unquarantine', about(node)), `${name} takes VMs again`),
      },
    can('cluster.manage') && {
      label: 'Set location…',
      icon: 'edit',
      onSelect: () => openDialog(<Labels node={node} />),
    },
    can('node.fence') &&
      node.awaits_confirmation && {
        label: 'Confirm down…',
        icon: 'power',
        danger: true,
        onSelect: () => openDialog(<ConfirmDown node={node} />),
      },
    can('cluster.manage') && node.vms.length === 0 && dialogItem('Remove', 'trash', <RemoveNode node={node} />),
  ];
}

function Drain({ node }: { node: Node }) {
  const forecast = useForecast({ drain: [node.name] });
  const ceph = useQuery(() => ok(api.GET('/ceph')), [], { live: false }).data;
  const storages = useQuery(() => ok(api.GET('/storages')), [], { live: false }).data?.storages;
  const hasCeph = !!ceph && ceph.health !== 'off';
  const servesLun = !!storages?.some((it) => it.lun?.server === node.name);
  const [force, setForce] = useState(false);
  const drain = async () => {
    const { warnings } = await ok(api.POST('/nodes/{node}/drain', { ...about(node), body: { force } }));
    toast(`Draining ${node.name}`);
    toastWarnings(warnings);
  };
  return (
    <FormDialog
      wide
      title={`Drain ${node.name}`}
      action="Drain"
      disabled={forecast.loading || !!forecast.data?.refused}
      onSubmit={drain}
    >
      <p class="muted">Its VMs migrate away, and it gets no new ones until you resume it. This is what would happen:</p>
      <Loaded query={forecast}>{(data) => <ForecastView forecast={data} />}</Loaded>
      {(hasCeph || servesLun) && (
        <Checkbox
          label={`Even if ${servesLun ? 'a storage' : 'Ceph'} cannot do without this host`}
          hint="Do not switch the host off then."
          field="force"
          value={force}
          onChange={setForce}
        />
      )}
    </FormDialog>
  );
}

export function Resume({ node }: { node: Node }) {
  const cluster = useQuery(() => ok(api.GET('/cluster')), [], { live: false });
  const [choice, setChoice] = useState<boolean>();
  const drained = node.returning_vms.length;
  const resume = async () => {
    // Without a choice, the cluster's setting decides.
    await api.POST('/nodes/{node}/resume', { ...about(node), body: { return_vms: choice } });
    toast(`${node.name} takes VMs again`);
  };
  return (
    <FormDialog title={`Resume ${node.name}`} action="Resume" disabled={cluster.loading} onSubmit={resume}>
      <p class="muted">This ends the drain, and VMs can be placed on the node again.</p>
      {drained > 0 && (
        <Loaded query={cluster}>
          {({ settings }) => (
            <Checkbox
              label="Return the VMs"
              field="return_vms"
              hint={`Migrates the ${plural(drained, 'drained VM')} back to ${node.name}.`}
              value={choice ?? !!settings?.return_after_drain}
              onChange={setChoice}
            />
          )}
        </Loaded>
      )}
    </FormDialog>
  );
}

export function ConfirmDown({ node }: { node: Node }) {
  const forecast = useForecast({ nodes_down: [node.name] });
  const confirm = () => api.POST('/nodes/{node}/confirm-down', { ...about(node), body: { confirm: node.name } });
  return (
    <Confirm wide title={`Confirm that ${node.name} is off`} action="Confirm down" typed={node.name} onSubmit={confirm}>
      <Notice tone="warn" title={`Its ${plural(node.vms.length, 'VM')} will fail over without any other proof`}>
        If the host is still running, two copies of a VM can write to the same disks and destroy their data. Check that
        it has no power.
      </Notice>
      {forecast.data && <ForecastView forecast={forecast.data} />}
    </Confirm>
  );
}

function Labels({ node }: { node: Node }) {
  const { values, bind } = useForm({ site: node.site, rack: node.rack });
  const save = () => api.PATCH('/nodes/{node}', { ...about(node), body: values });
  return (
    <FormDialog title={`Location of ${node.name}`} action="Save" onSubmit={save}>
      <p class="muted">The cluster uses these labels to plan for the loss of a whole site or rack.</p>
      <div class="fields">
        <TextField label="Site" {...bind('site')} />
        <TextField label="Rack" {...bind('rack')} />
      </div>
    </FormDialog>
  );
}

export function RemoveNode({ node: { name } }: { node: Node }) {
  const remove = async () => {
    toastWarnings((await ok(removeMember('agent', name))).warnings);
    navigate('/nodes');
  };
  return (
    <Confirm title={`Remove node ${name}?`} action="Remove" typed={name} onSubmit={remove}>
      Drain it first, unless it is down. It can come back only by joining again. If the host is a controller too, remove
      that separately.
    </Confirm>
  );
}
