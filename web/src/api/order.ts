// The API lists most things by their IDs or by the bytes of their names. Sorting them where they arrive gives every
// table and every picker the same order.

import { compareNames } from '../search';

/** The operations whose lists have no order that means something. The controller sorts the pages of VMs itself. */
const SORTED =
  /\/api\/v1\/(backup-(policies|status)|directories|networks|nodes|notifications|pools|recovery-plans|replications|repositories|sites|storages|tokens|users|volumes|warm-imports|vms\/[^/]+\/explanation)(\?|$)/;

type Named = Partial<Record<'name' | 'vm' | 'node', string>>;

export function byName(a: Named, b: Named): number {
  const nameOf = (it: Named) => it.name ?? it.vm ?? it.node ?? '';
  return compareNames(nameOf(a), nameOf(b));
}

/** Sorts the lists of the reply from `url` by their names, in place. */
export function sortLists(url: string, reply: unknown): void {
  if (!SORTED.test(url)) return;
  for (const field of Object.values(reply ?? {})) {
    if (Array.isArray(field)) (field as Named[]).sort(byName);
  }
}
