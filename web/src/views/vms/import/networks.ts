// The networks of the source, and where their NICs go.

import type { Schema } from '../../../api/types';
import { compareNames } from '../../../search';
import type { Candidate } from './candidates';

export const BRIDGE = 'bridge:';
/** The key of the NICs that name no network. */
export const UNNAMED = '';

type Network = Pick<Schema<'Network'>, 'name' | 'kind' | 'vlan'>;

export interface SourceNetwork {
  /** `NAME`, `NAME.VLAN` or `UNNAMED`. */
  key: string;
  name: string;
  vlan: number;
  /** How many VMs are on it. */
  vms: number;
}

/** A network here or `bridge:NAME`, by the key of a source network. */
export type Mapping = ReadonlyMap<string, string>;

export function sourceNetworks(candidates: Candidate[]): SourceNetwork[] {
  const found = new Map<string, SourceNetwork>();
  for (const { plan } of candidates) {
    const counted = new Set<string>();
    for (const { network: name, vlan } of plan?.source?.nics ?? []) {
      const key = name && vlan ? `${name}.${vlan}` : name;
      if (counted.has(key)) continue;
      counted.add(key);
      found.set(key, { key, name, vlan, vms: (found.get(key)?.vms ?? 0) + 1 });
    }
  }
  return [...found.values()].sort((a, b) => compareNames(a.key, b.key));
}

/** Keeps each choice that is still offered, and otherwise takes the namesake, if that can carry the VLAN. */
export function preselect(sources: SourceNetwork[], here: Network[], chosen: Mapping): Mapping {
  const mapping = new Map<string, string>();
  for (const { key, name, vlan } of sources) {
    const choice = chosen.get(key) ?? '';
    const namesake = here.find((it) => it.name.toLowerCase() === name.toLowerCase() && carries(it, vlan));
    if (choice.startsWith(BRIDGE) || here.some((it) => it.name === choice)) mapping.set(key, choice);
    else if (namesake) mapping.set(key, namesake.name);
  }
  return mapping;
}

/** A bridge without a VLAN of its own carries any. */
function carries(network: Network, vlan: number): boolean {
  return vlan === 0 || network.vlan === vlan || (network.kind === 'bridge' && network.vlan === 0);
}

/** The part of the mapping that one VM needs, as `ImportSource.networks`. */
export function networksOf(candidate: Candidate, mapping: Mapping): Record<string, string> {
  const pairs: [string, string][] = [];
  for (const { key } of sourceNetworks([candidate])) {
    const target = mapping.get(key);
    if (key !== UNNAMED && target) pairs.push([key, target]);
  }
  return Object.fromEntries(pairs);
}
