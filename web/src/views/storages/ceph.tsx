import { useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { bytes, quoted, sentence } from '../../format';
import { useQuery } from '../../state/query';
import { can } from '../../state/session';
import { startWork } from '../../state/work';
import {
  Badge,
  Button,
  Card,
  Checkbox,
  Empty,
  Facts,
  FormDialog,
  Loaded,
  Meter,
  SelectField,
  Table,
  TextField,
  useForm,
  type Tone,
} from '../../ui';
import { dialogItem, rowMenu } from '../shared/actions';

type State = Schema<'CephState'>;
type Disk = Schema<'CephDisk'>;

const STATUS_MS = 5000;
/** Listing makes every node read its devices. */
const DISKS_MS = 15_000;
const TONES: Record<string, Tone> = {
  healthy: 'ok',
  up: 'ok',
  degraded: 'warn',
  emptying: 'warn',
  full: 'error',
  unavailable: 'error',
  down: 'error',
};

const isUnused = ({ state }: Disk) => state === 'blank' || state === 'has_data';
const nameOf = ({ osd, device, node }: Disk) => `${osd || device} on ${node}`;
const badge = (word: string) => <Badge tone={TONES[word]}>{sentence(word.replace('_', ' '))}</Badge>;

export function Ceph() {
  const state = useQuery(() => ok(api.GET('/ceph')), [], { everyMs: STATUS_MS }).data;
  const [isOpen, setOpen] = useState(false);
  if (!state) return null;
  const isOff = state.health === 'off';
  return (
    <Card
      title="Ceph"
      description="A replicated storage on the nodes' own disks."
      actions={
        isOff &&
        !isOpen && (
          <Button small onClick={() => setOpen(true)}>
            Show unused devices
          </Button>
        )
      }
    >
      {!isOff && <Status state={state} />}
      {(isOpen || !isOff) && <Devices health={state.health} />}
    </Card>
  );
}

function Status({ state }: { state: State }) {
  const { used_bytes: used, rebuilt_percent: rebuilt, problems } = state;
  const total = used + state.free_bytes;
  return (
    <Facts
      items={[
        ['Health', badge(state.health)],
        problems.length > 0 && ['Problems', problems.map((it) => <div key={it}>{sentence(it)}</div>)],
        ['Redundancy', sentence(state.redundancy)],
        typeof rebuilt === 'number' && [
          'Rebuild',
          <Meter
            key="rebuild"
            label="Copies in place"
            tone="info"
            value={rebuilt}
            max={100}
            text={`${rebuilt}%, ${bytes(state.rebuild_bytes_per_s)}/s`}
          />,
        ],
        total > 0 && [
          'Usable space',
          <Meter
            key="space"
            label="Space used on Ceph"
            value={used}
            max={total}
            text={`${bytes(used)} of ${bytes(total)}`}
          />,
        ],
        ['Monitors', state.monitors.join(', ')],
      ]}
    />
  );
}

function Devices({ health }: { health: string }) {
  const query = useQuery(() => ok(api.GET('/ceph/disks')), [health], { live: false, everyMs: DISKS_MS, keep: true });
  const actions = (disk: Disk, all: Disk[]) => {
    if (!can('cluster.manage')) return [];
    if (isUnused(disk)) return [dialogItem('Add to Ceph', 'plus', <Add disk={disk} isFirst={health === 'off'} />)];
    const spares = all.filter((it) => it.node === disk.node && isUnused(it));
    return [dialogItem('Replace or remove', 'trash', <Remove disk={disk} spares={spares} />)];
  };
  return (
    <Loaded query={query}>
      {({ disks }) => (
        <Table
          label="Devices"
          rows={disks}
          rowKey={nameOf}
          empty={<Empty icon="node" title="No online node has an unused device of 5 GiB or more" />}
          columns={[
            { title: 'Node', cell: (it) => it.node },
            { title: 'Device', cell: (it) => <span class="mono">{it.device}</span> },
            { title: 'OSD', cell: (it) => it.osd },
            { title: 'Status', cell: (it) => badge(it.state) },
            { title: 'Size', kind: 'number', cell: (it) => it.bytes > 0 && bytes(it.bytes) },
            { title: 'Used', kind: 'number', cell: (it) => it.used_bytes > 0 && bytes(it.used_bytes) },
            { title: 'Details', kind: 'text', cell: (it) => quoted(it.detail) },
            rowMenu(nameOf, (it) => actions(it, disks)),
          ]}
        />
      )}
    </Loaded>
  );
}

function Erase({ disk, ...field }: { disk?: Disk; value: string; onChange: (value: string) => void }) {
  if (disk?.state !== 'has_data') return null;
  return <TextField label={`Type ${disk.device} to destroy its data`} hint={disk.detail} required {...field} />;
}

function Add({ disk, isFirst }: { disk: Disk; isFirst: boolean }) {
  const { values, bind } = useForm({ erase: '', network: '' });
  const title = `Add ${nameOf(disk)} to Ceph`;
  const body = { node: disk.node, device: disk.device, ...values };
  return (
    <FormDialog title={title} action="Add" onSubmit={() => startWork(title, { route: '/ceph/add-disk', body })}>
      <p class="muted">
        Ceph uses the whole device. It keeps a copy of the data on each host with a disk, up to three.
      </p>
      <Erase disk={disk} {...bind('erase')} />
      {isFirst && (
        <TextField
          label="Storage network"
          placeholder="10.0.1.0/24"
          hint="Optional, and cannot be changed later. Every node needs an address in it."
          {...bind('network')}
        />
      )}
    </FormDialog>
  );
}

function Remove({ disk, spares }: { disk: Disk; spares: Disk[] }) {
  const { values, bind } = useForm({ replacement: '', erase: '', all: false, reduce_redundancy: false });
  const { replacement, erase, all, reduce_redundancy } = values;
  const title = `Take ${nameOf(disk)} out of Ceph`;
  const options = replacement ? { replacement, erase } : { all, reduce_redundancy };
  const body = { node: disk.node, disk: options.all ? '' : disk.osd || disk.device, ...options };
  return (
    <FormDialog
      danger
      title={title}
      action={replacement ? 'Replace' : 'Remove'}
      onSubmit={() => startWork(title, { route: '/ceph/remove-disk', body })}
    >
      <p class="muted">Its data moves first. The disk is removed when Ceph reports that this is safe.</p>
      <SelectField
        label="Replacement"
        options={[['', 'None'], ...spares.map((it) => it.device)]}
        {...bind('replacement')}
      />
      <Erase disk={spares.find((it) => it.device === replacement)} {...bind('erase')} />
      {!replacement && (
        <>
          <Checkbox label={`Remove all disks and the monitor of ${disk.node}`} {...bind('all')} />
          <Checkbox label="Even if fewer copies or monitors are left" {...bind('reduce_redundancy')} />
        </>
      )}
    </FormDialog>
  );
}
