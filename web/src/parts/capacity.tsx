import type { Node } from '../api/types';
import { mib } from '../format';
import { Meter } from '../ui';

export function MemoryMeter({ node: { memory_used_mib: used, memory_mib: all } }: { node: Node }) {
  return <Meter label="Allocated memory" value={used} max={all} text={`${mib(used)} of ${mib(all)}`} />;
}

export function VcpuMeter({ node: { vcpus_used: used, vcpus: all } }: { node: Node }) {
  return <Meter label="Allocated vCPUs" value={used} max={all} text={`${used} of ${all}`} />;
}
