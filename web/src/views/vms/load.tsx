import { api, ok } from '../../api/client';
import type { Schema, Vm } from '../../api/types';
import { bytes, MIB, mib, plural, quoted, sentence } from '../../format';
import { activityColumns, cpuOf, Figure, LOAD_REFRESH_MS } from '../../parts/load';
import { useQuery } from '../../state/query';
import { Badge, type Column } from '../../ui';

/** With more VMs than this, the address of the request would be too long, so it asks for all. */
const NAMED_MAX = 100;
const PROTECTIONS = ['failover', 'standby', 'backup', 'replication'] as const;
/** The states of a protection, the worst first. */
const STATES = [
  { state: 'not_ready', label: 'Not ready', tone: 'warn' },
  { state: 'unknown', label: 'Unknown', tone: 'neutral' },
  { state: 'ready', label: 'Ready', tone: 'ok' },
] as const;

/** The columns with what these VMs use. The list does not wait for their figures. */
export function useLoadColumns(vms: Vm[] = []): Column<Vm>[] {
  const ids = vms.length > NAMED_MAX ? [] : vms.map((vm) => vm.id);
  const get = async () => {
    const { items } = await ok(api.GET('/load/vms', { params: { query: { vms: ids } } }));
    return new Map(items.map((it) => [it.vm_id, it]));
  };
  const { data } = useQuery(vms.length > 0 && get, [ids], { live: false, everyMs: LOAD_REFRESH_MS, keep: true });
  // The list learns sooner than its figures that a VM has stopped.
  const loadOf = (vm: Vm) =>
    ['stopped', 'saved', 'failed', 'unknown'].includes(vm.state) ? undefined : data?.get(vm.id);
  const share = (used: string, all: string) =>
    used ? <Figure note={`of ${all}`}>{used}</Figure> : <span class="muted">{all}</span>;
  const protectionOf = (vm: Vm) => data?.get(vm.id)?.protection;
  return [
    {
      title: 'CPU',
      kind: 'number',
      cell: (vm) => share(cpuOf(loadOf(vm)), plural(vm.spec?.vcpus ?? 0, 'vCPU')),
      sort: (vm) => loadOf(vm)?.usage?.cpu_percent ?? 0,
    },
    {
      title: 'Memory',
      kind: 'number',
      cell: (vm) => {
        const usage = loadOf(vm)?.usage;
        return share(usage ? bytes(usage.memory_bytes) : '', mib(vm.spec?.memory_mib ?? 0));
      },
      sort: (vm) => loadOf(vm)?.usage?.memory_bytes ?? (vm.spec?.memory_mib ?? 0) * MIB,
    },
    ...activityColumns(loadOf),
    {
      title: 'Protection',
      cell: (vm) => protection(protectionOf(vm)),
      sort: (vm) => worst(protectionOf(vm))?.label ?? '',
    },
  ];
}

function worst(all: Schema<'VmProtection'> | null | undefined) {
  return STATES.find(({ state }) => PROTECTIONS.some((name) => all?.[name]?.state === state));
}

/** The worst state, and the protections that have it. */
function protection(all: Schema<'VmProtection'> | null | undefined) {
  const found = worst(all);
  if (!all || !found) return null;
  const names = PROTECTIONS.filter((name) => all[name]?.state === found.state);
  return (
    <span
      class="clipped"
      title={names.map((name) => `${sentence(name)}: ${quoted(all[name]?.detail || found.label)}`).join('\n')}
    >
      <Badge tone={found.tone}>{found.label}</Badge> <small>{names.join(', ')}</small>
    </span>
  );
}
