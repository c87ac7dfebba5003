import { api, ok } from '../../api/client';
import type { Node, Schema } from '../../api/types';
import { bytes, count, mib, plural } from '../../format';
import { activityColumns, cpuOf, Figure, LOAD_REFRESH_MS } from '../../parts/load';
import { useQuery } from '../../state/query';
import { Badge, Meter, type Column } from '../../ui';

/** The columns with what the hosts use, and what their VMs are allocated. */
export function useLoadColumns(): Column<Node>[] {
  const { data } = useQuery(() => ok(api.GET('/load/nodes')), [], { live: false, everyMs: LOAD_REFRESH_MS });
  const byName = new Map(data?.nodes.map((it) => [it.node, it]));
  const loadOf = (node: Node) => byName.get(node.name);
  const cpu = (node: Node) => loadOf(node)?.usage?.cpu_percent ?? 0;
  const memory = (node: Node) => loadOf(node)?.usage?.memory_bytes ?? 0;
  return [
    {
      title: 'CPU',
      cell: (node) => (
        <Figure note={`${node.vcpus_used} of ${plural(node.vcpus, 'vCPU')} allocated`}>
          {loadOf(node)?.usage && <Meter label="CPU in use" value={cpu(node)} max={100} text={cpuOf(loadOf(node))} />}
        </Figure>
      ),
      sort: cpu,
    },
    {
      title: 'Memory',
      cell: (node) => {
        const all = loadOf(node)?.memory_total_bytes;
        return (
          <Figure note={`${mib(node.memory_used_mib)} of ${mib(node.memory_mib)} allocated`}>
            {!!all && <Meter label="Memory in use" value={memory(node)} max={all} text={bytes(memory(node))} />}
          </Figure>
        );
      },
      sort: memory,
    },
    ...activityColumns(loadOf),
    { title: 'VMs', kind: 'number', cell: (node) => count(node.vms.length) },
    { title: 'Failover', cell: (node) => failover(loadOf(node)) },
  ];
}

function failover(load: Schema<'NodeLoad'> | undefined) {
  if (!load?.vms_protected) return null;
  const { vms_failover_ready: ready, vms_protected: all } = load;
  return <Badge tone={ready < all ? 'warn' : 'ok'}>{`${count(ready)} of ${count(all)} ready`}</Badge>;
}
