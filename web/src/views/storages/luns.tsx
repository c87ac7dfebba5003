import { useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { bytes, sentence } from '../../format';
import { useQuery } from '../../state/query';
import { path } from '../../state/router';
import { can } from '../../state/session';
import { toastError, toastWarnings } from '../../state/toasts';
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
  Notice,
  Table,
  TextField,
  useForm,
} from '../../ui';
import { confirmItem, dialogItem, rowMenu } from '../shared/actions';
import { NameField } from '../shared/fields';
import {
  addRequest,
  canAdd,
  CONDITIONS,
  detailsOf,
  isConfirmed,
  isOnlyMounted,
  pathsUp,
  STATES,
  type Lun,
  type ServedLun,
  type Status,
} from './lun-state';

const badge = ({ tone, text }: Status) => <Badge tone={tone}>{text}</Badge>;
const nodeLink = (node: string) => <a href={path`/nodes/${node}`}>{node}</a>;

/** Listing makes every node examine its devices, so it is repeated only on request, and after each of the `edits`. */
export function Luns({ edits, edited }: { edits: number; edited: () => void }) {
  const [requests, setRequests] = useState(0);
  const isOpen = requests > 0;
  const query = useQuery(isOpen && (() => ok(api.GET('/luns'))), [requests, edits], { live: false, keep: true });
  return (
    <Card
      title="SAN LUNs"
      description="An iSCSI or Fibre Channel LUN that all nodes see can become a storage."
      actions={
        <Button small busy={query.loading} onClick={() => setRequests(requests + 1)}>
          {isOpen ? 'Examine again' : 'Show LUNs'}
        </Button>
      }
    >
      {isOpen && <Loaded query={query}>{(reply) => <List {...reply} edited={edited} />}</Loaded>}
    </Card>
  );
}

function List({ luns, problems, edited }: Schema<'ListLunsReply'> & { edited: () => void }) {
  const actions = (lun: Lun) => [
    can('cluster.manage') && canAdd(lun) && dialogItem('Add as a storage', 'plus', <Add lun={lun} edited={edited} />),
    can('storage.manage') && isOnlyMounted(lun) && removal(lun, edited),
  ];
  return (
    <>
      {problems.length > 0 && (
        <Notice tone="warn" title="Some nodes could not list their LUNs">
          {problems.map((it) => (
            <p key={it}>{sentence(it)}</p>
          ))}
        </Notice>
      )}
      <Table
        label="LUNs"
        rows={luns}
        rowKey={(it) => it.wwid}
        empty={
          <Empty icon="storage" title="No node sees a LUN">
            Log in to the SAN on each node, and see “multipath -ll” there.
          </Empty>
        }
        columns={[
          { title: 'WWID', cell: (it) => <span class="mono">{it.wwid}</span> },
          { title: 'Status', cell: (it) => badge(STATES[it.state]) },
          { title: 'Size', kind: 'number', cell: (it) => it.bytes > 0 && bytes(it.bytes), sort: (it) => it.bytes },
          { title: 'Model', cell: (it) => it.model },
          { title: 'Paths up', kind: 'text', cell: (it) => it.nodes.map(pathsUp).join(', ') },
          { title: 'Details', kind: 'text', cell: detailsOf },
          rowMenu((it: Lun) => it.wwid, actions),
        ]}
      />
    </>
  );
}

function removal({ wwid }: Lun, edited: () => void) {
  return confirmItem({
    action: 'Remove',
    subject: `LUN ${wwid}`,
    consequence: 'All nodes unmount it, and it stays reserved for this cluster. No file is deleted.',
    run: () => api.DELETE('/storages/{name}', { params: { path: { name: wwid } } }).then(edited),
  });
}

function preparation(lun: Lun): string {
  if (isOnlyMounted(lun)) return 'It is mounted already, and keeps its files. Give the same storage network as before.';
  if (lun.state === 'former_storage') return 'It holds a storage of this cluster, and keeps its files.';
  return 'The cluster formats it.';
}

function Add({ lun, edited }: { lun: Lun; edited: () => void }) {
  const { values, bind } = useForm({ name: '', isDefault: false, network: '', erase: '' });
  const hasData = lun.state === 'has_data';
  const report = ({ notes }: Schema<'WorkProgress'>) => {
    toastWarnings(notes);
    edited();
  };
  const then = async (added: Schema<'WorkProgress'>) => {
    report(added);
    if (!values.isDefault) return;
    const body = { path: added.mount_point };
    try {
      await startWork('Move the default storage', { route: '/cluster/move-storage', body }, { then: report });
    } catch (error) {
      toastError(error, 'The LUN is mounted, but the default storage was not moved');
    }
  };
  const title = values.isDefault ? 'Prepare the LUN' : `Add storage ${values.name}`;
  return (
    <FormDialog
      title="Add a LUN as a storage"
      action={hasData ? 'Erase and add' : 'Add'}
      danger={hasData}
      disabled={!isConfirmed(lun, values.erase)}
      onSubmit={() => startWork(title, addRequest(lun, values), { then })}
    >
      <Facts
        items={[
          ['LUN', <span class="mono">{lun.wwid}</span>],
          ['Size', bytes(lun.bytes)],
          ['Model', lun.model],
        ]}
      />
      <p class="muted">
        {preparation(lun)} One node serves it to the others, and another takes over if that one fails.
      </p>
      <Checkbox label="Move the default storage to it" hint="Stop all VMs first." {...bind('isDefault')} />
      {!values.isDefault && <NameField {...bind('name')} />}
      <TextField
        label="Storage network"
        placeholder="10.0.1.0/24"
        hint="The subnet on which the nodes reach the LUN's server: one Ethernet segment or VLAN. Empty for that of their own addresses."
        {...bind('network')}
      />
      {hasData && (
        <TextField label={`Type ${lun.wwid} to destroy its data`} hint={detailsOf(lun)} required {...bind('erase')} />
      )}
    </FormDialog>
  );
}

/** How the LUN of a storage is served. */
export function LunServer({ lun }: { lun: ServedLun }) {
  const { server, successors, problems } = lun;
  return (
    <>
      <Card title="SAN LUN" description="All its I/O passes through the node that serves it.">
        <Facts
          items={[
            ['WWID', <span class="mono">{lun.wwid}</span>],
            ['Condition', badge(CONDITIONS[lun.condition])],
            problems.length > 0 && ['Problems', problems.map((it) => <div key={it}>{sentence(it)}</div>)],
            ['Server', server ? nodeLink(server) : 'None'],
            ['Successors', successors.join(', ') || 'None', 'The other nodes that could serve it now.'],
            lun.condition === 'served' && ['If the server is lost', sentence(lun.if_server_lost)],
          ]}
        />
      </Card>
      <Card title="Paths" description="How each node reaches the LUN.">
        <Table
          label="Paths"
          rows={lun.nodes}
          rowKey={(it) => it.node}
          empty={<Empty icon="node" title="No node has reported its paths" />}
          columns={[
            { title: 'Node', cell: (it) => nodeLink(it.node) },
            { title: 'Device', cell: (it) => it.device && <span class="mono">{it.device}</span> },
            { title: 'Paths', kind: 'text', cell: (it) => <Paths paths={it.paths} /> },
          ]}
        />
      </Card>
    </>
  );
}

function Paths({ paths }: { paths: Schema<'LunPath'>[] }) {
  if (paths.length === 0) return <Badge tone="error">None</Badge>;
  return (
    <div class="row">
      {paths.map(({ device, is_up }) => (
        <Badge key={device} tone={is_up ? 'ok' : 'error'}>
          {device} {is_up ? 'up' : 'down'}
        </Badge>
      ))}
    </div>
  );
}
