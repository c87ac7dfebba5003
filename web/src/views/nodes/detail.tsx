import { api, ok } from '../../api/client';
import type { Node } from '../../api/types';
import { count, duration, mib, sentence } from '../../format';
import { MemoryMeter, VcpuMeter } from '../../parts/capacity';
import { EventsCard } from '../../parts/events';
import { NodePhase } from '../../parts/states';
import { Usage } from '../../parts/usage';
import { useQuery } from '../../state/query';
import { path, usePath } from '../../state/router';
import { Badge, Card, Facts, Loaded, Notice, Page, Stat, Table, Tabs } from '../../ui';
import { Buttons } from '../shared/actions';
import { VmBrowser } from '../vms/list';
import { nodeActions } from './actions';

/** The time since the last contact changes without a change in the cluster. */
export const REFRESH_MS = 10_000;

export function place({ site, rack }: { site: string; rack: string }): string {
  return [site, rack].filter(Boolean).join(' / ');
}

export function NodePage({ name }: { name: string }) {
  const [, , tab] = usePath();
  const params = { path: { node: name } };
  const query = useQuery(() => ok(api.GET('/nodes/{node}', { params })), [name], { everyMs: REFRESH_MS });
  const base = path`/nodes/${name}`;
  return (
    <Page
      title={name}
      parent={{ label: 'Nodes', href: '/nodes' }}
      badge={query.data && <NodePhase phase={query.data.phase} />}
      actions={query.data && <Buttons items={nodeActions(query.data)} />}
    >
      <Loaded query={query}>
        {(node) => (
          <>
            <Warnings node={node} />
            <Tabs
              tabs={[
                { label: 'Summary', href: base },
                { label: 'VMs', href: `${base}/vms`, count: node.vms.length },
                { label: 'Events', href: `${base}/events` },
              ]}
            />
            {tab === 'vms' && <VmBrowser node={node.name} />}
            {tab === 'events' && <EventsCard about={['node', node.name]} />}
            {!tab && <Summary node={node} />}
            {!tab && <Usage load={(query) => ok(api.GET('/nodes/{node}/history', { params: { ...params, query } }))} />}
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Warnings({ node }: { node: Node }) {
  return (
    <>
      {node.reason && <Notice tone="warn" title={sentence(node.reason)} />}
      {node.quarantine_left_s > 0 && (
        <Notice tone="warn" title="This node is quarantined">
          It has failed {node.losses} times, and gets no VMs for another {duration(node.quarantine_left_s * 1000)}.
        </Notice>
      )}
    </>
  );
}

function Fencing({ node }: { node: Node }) {
  if (node.fencing.length === 0) return null;
  return (
    <Card title="Fencing" description="How each storage would shut this node out.">
      <Table
        label="Fencing"
        rows={node.fencing}
        columns={[
          { title: 'Storage', cell: (it) => [it.storage, <small>{it.method}</small>] },
          {
            title: 'Fenced',
            cell: ({ after_ms }) =>
              after_ms === null ? (
                <Badge>When its locks expire</Badge>
              ) : (
                <Badge tone="ok">After {duration(after_ms)}</Badge>
              ),
          },
          { title: 'Details', kind: 'text', cell: (it) => sentence(it.reason) },
        ]}
      />
      {node.vms_waiting_for_lease.length > 0 && (
        <Notice tone="warn" title="Some failovers would wait for the storage server's lease">
          This affects {node.vms_waiting_for_lease.join(', ')}. Migrating or restarting a VM ends that, unless one of
          its disks is on a storage that has only locks.
        </Notice>
      )}
    </Card>
  );
}

function Summary({ node }: { node: Node }) {
  return (
    <>
      <div class="stats">
        <Stat label="Memory" value={[mib(Math.max(0, node.memory_mib - node.memory_used_mib)), <small> free</small>]}>
          <MemoryMeter node={node} />
        </Stat>
        <Stat label="vCPUs" value={[Math.max(0, node.vcpus - node.vcpus_used), <small> free</small>]}>
          <VcpuMeter node={node} />
        </Stat>
        <Stat label="VMs" value={count(node.vms.length)}>
          {node.standbys.length > 0 && <small>Standbys of {node.standbys.join(', ')}</small>}
        </Stat>
      </div>
      <div class="columns">
        <Card
          title="Fence proofs"
          description="A VM restarts elsewhere only with proof that this node can no longer write."
        >
          <Table
            label="Fence proofs"
            rows={node.proofs}
            columns={[
              { title: 'Proof', cell: (it) => [sentence(it.proof), <small>{it.arbiter} arbiter</small>] },
              {
                title: 'Available',
                cell: ({ after_ms }) =>
                  after_ms === null ? <Badge>No</Badge> : <Badge tone="ok">After {duration(after_ms)}</Badge>,
              },
              { title: 'Details', kind: 'text', cell: (it) => sentence(it.text) },
            ]}
          />
        </Card>
        <Fencing node={node} />
        <Card title="Host">
          <Facts
            items={[
              ['Address', <span class="mono">{node.address}</span>],
              ['Location', place(node)],
              ['CPU', [node.processor?.vendor, node.cpu_level].filter(Boolean).join(', ')],
              ['Shared storage', node.storage],
              ['Jail', sentence(node.jail)],
              ['Release', node.version],
              ['Recent failures', node.losses],
            ]}
          />
        </Card>
      </div>
    </>
  );
}
