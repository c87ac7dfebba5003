import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { count, mib, plural, sentence } from '../../format';
import { MemoryMeter } from '../../parts/capacity';
import { Level, NodeLink, NodePhase, VM_STATES, VmState } from '../../parts/states';
import { overview } from '../../state/health';
import { connection, recentEvents } from '../../state/live';
import { useQuery } from '../../state/query';
import { can } from '../../state/session';
import { useStore } from '../../state/store';
import { Card, Empty, Icon, Loaded, Meter, Page, Stat, Table, Time, type IconName, type Tone } from '../../ui';
import { CreateVmButton } from '../vms/create';
import { Attention } from './attention';
import { NextSteps } from './next-steps';

type Summary = Schema<'Overview'>;

const ROWS = 6;

export default function Overview() {
  const query = useStore(overview);
  return (
    <Page title="Overview" actions={<CreateVmButton />}>
      <Loaded query={query}>
        {(summary) => (
          <>
            <Protection summary={summary} />
            <div class="columns">
              <div class="stack">
                {summary.vms_total === 0 && can('cluster.manage') && <NextSteps hosts={summary.controllers_total} />}
                <Attention summary={summary} />
                <Activity />
              </div>
              <div class="stack">
                <Machines summary={summary} />
                {can('cluster.view') && <Nodes summary={summary} />}
              </div>
            </div>
          </>
        )}
      </Loaded>
    </Page>
  );
}

function verdict(summary: Summary): [Tone, IconName, string, string] {
  const { health, headline, vms_total, vms_wanted, vms_failover_ready, vms_backed_up } = summary;
  const isHit = summary.incidents.some((it) => !it.ended_ms);
  const exposed = vms_wanted - vms_failover_ready;
  const lagging = summary.vms_replicated - summary.vms_within_rpo;
  const detail =
    (exposed > 0
      ? `${plural(exposed, 'VM is', 'VMs are')} not ready for the failure of ${isHit ? 'another' : 'a'} host. `
      : vms_wanted > 0
        ? 'Every running VM would restart on another node if its own failed. '
        : '') +
    (vms_backed_up < vms_total ? `No recent, usable backup for ${plural(vms_total - vms_backed_up, 'VM')}. ` : '') +
    (lagging > 0 ? `${plural(lagging, 'replicated VM is', 'replicated VMs are')} not within the RPO.` : '');
  if (health !== 'ok') return [health, health, headline, detail];
  if (vms_total === 0)
    return ['info', 'shield', 'Ready for the first VM', 'Upload an image, then create a VM from it.'];
  if (exposed > 0 || lagging > 0 || vms_backed_up < vms_total)
    return ['info', 'shield', 'Healthy, but not fully protected', detail];
  return ['ok', 'protected', 'Everything is protected', `${detail}Every VM has a recent backup.`];
}

const UNKNOWN = ['neutral', 'shield', 'The current state is unknown', 'These are the last known figures.'] as const;

function Protection({ summary }: { summary: Summary }) {
  const isCurrent = ['live', 'connecting', 'electing'].includes(useStore(connection));
  const [tone, icon, title, detail] = isCurrent ? verdict(summary) : UNKNOWN;
  return (
    <section class="card">
      <div class={`verdict tone-${tone}`}>
        <Icon name={icon} />
        <div>
          <h2>{title}</h2>
          <p class="muted">{detail}</p>
        </div>
      </div>
      <div class="stats">
        <Share
          label="Ready to fail over"
          part={summary.vms_failover_ready}
          all={summary.vms_wanted}
          none="No VM is running"
        />
        <Share label="Backed up in the last day" part={summary.vms_backed_up} all={summary.vms_total} none="No VMs" />
        <Share
          label="Replicated within RPO"
          part={summary.vms_within_rpo}
          all={summary.vms_replicated}
          none="No VM is replicated"
        />
        {can('cluster.view') && (
          <Share
            label="Controllers reachable"
            part={summary.controllers_reachable}
            all={summary.controllers_total}
            none=""
          />
        )}
      </div>
    </section>
  );
}

function Share({ label, part, all, none }: { label: string; part: number; all: number; none: string }) {
  if (all === 0) {
    return (
      <Stat label={label} value="–">
        {none}
      </Stat>
    );
  }
  return (
    <Stat label={label} value={[count(part), <small> of {count(all)}</small>]}>
      <Meter label={label} value={part} max={all} tone={part < all ? 'warn' : 'ok'} />
    </Stat>
  );
}

function Activity() {
  const events = useStore(recentEvents).slice(-ROWS).reverse();
  return (
    <Card title="Recent events" actions={<a href="/events">All events</a>}>
      {events.length === 0 ? (
        <Empty icon="event" title="No events yet" />
      ) : (
        <ul class="list">
          {events.map((event) => (
            <li key={event.seq}>
              <Level level={event.level} />
              <div>{sentence(event.text)}</div>
              <small>
                <Time ms={event.at_ms} />
              </small>
            </li>
          ))}
        </ul>
      )}
    </Card>
  );
}

function Machines({ summary }: { summary: Summary }) {
  const states = VM_STATES.filter((state) => summary.vm_states[state]);
  return (
    <Card title="Virtual machines" actions={<a href="/vms">All {plural(summary.vms_total, 'VM')}</a>}>
      {states.length === 0 && <Empty icon="vm" title="No VMs yet" />}
      <div class="row counts">
        {states.map((state) => (
          <a key={state} href={`/vms?state=${state}`}>
            <strong>{count(summary.vm_states[state] ?? 0)}</strong> <VmState state={state} />
          </a>
        ))}
      </div>
    </Card>
  );
}

function Nodes({ summary }: { summary: Summary }) {
  const nodes = useQuery(() => ok(api.GET('/nodes'))).data?.nodes ?? [];
  const troubledFirst = nodes.toSorted((a, b) => Number(a.phase === 'online') - Number(b.phase === 'online'));
  const { nodes_online, nodes_total, memory_mib, memory_used_mib } = summary;
  return (
    <Card
      title="Nodes"
      description={`${nodes_online} of ${nodes_total} online, with ${mib(memory_used_mib)} of ${mib(memory_mib)} allocated`}
      actions={<a href="/nodes">All nodes</a>}
    >
      <Table
        label="Nodes"
        rows={troubledFirst.slice(0, 8)}
        rowKey={(node) => node.id}
        columns={[
          { title: 'Node', cell: (node) => <NodeLink name={node.name} /> },
          { title: 'State', cell: (node) => <NodePhase phase={node.phase} /> },
          { title: 'Memory', cell: (node) => <MemoryMeter node={node} />, sort: (node) => node.memory_used_mib },
          { title: 'VMs', kind: 'number', cell: (node) => count(node.vms.length) },
        ]}
      />
    </Card>
  );
}
