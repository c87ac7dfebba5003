import { api, ok } from '../../api/client';
import { byName } from '../../api/order';
import type { Schema } from '../../api/types';
import { allPages } from '../../parts/paging';
import { useQuery } from '../../state/query';
import { can, poolsWith } from '../../state/session';

export const VM_NAME = { pattern: '[A-Za-z0-9][A-Za-z0-9\\-]*', maxLength: 63, required: true };

export interface Resources {
  images: Schema<'Volume'>[];
  networks: Schema<'Network'>[];
  pools: Schema<'Pool'>[];
  storages: string[];
}

export async function volumes(kind: 'disk' | 'image'): Promise<Schema<'Volume'>[]> {
  const pages = await allPages((page_token) => ok(api.GET('/volumes', { params: { query: { kind, page_token } } })));
  return pages
    .flatMap((page) => page.volumes)
    .filter((volume) => volume.state === 'ready')
    .sort(byName);
}

async function load(): Promise<Resources> {
  const [images, { networks }, { pools }, storages] = await Promise.all([
    volumes('image'),
    ok(api.GET('/networks')),
    ok(api.GET('/pools')),
    can('cluster.view') ? ok(api.GET('/storages')) : undefined,
  ]);
  return { images, networks, pools, storages: storages?.storages.map((it) => it.name) ?? ['default'] };
}

/** What VMs can be made of. */
export function useResources() {
  return useQuery(load, [], { live: false });
}

/** What a VM in this pool may use. */
export function within(all: Resources, name: string): Resources {
  const pool = all.pools.find((it) => it.name === name);
  if (!pool) return all;
  return {
    ...all,
    images: all.images.filter((it) => pool.images.includes(it.name)),
    networks: all.networks.filter((it) => pool.networks.includes(it.name)),
    storages: pool.storages.length > 0 ? pool.storages : ['default'],
  };
}

/** The pools in which the user may create VMs. The empty name stands for no pool. */
export function poolsToCreateIn(all: Resources): string[] {
  return can('vm.create') ? ['', ...all.pools.map((it) => it.name)] : poolsWith('vm.create');
}

/** The user's choice if it is still offered, and otherwise `default` or the first offer. */
export function pick(chosen: string | undefined, offered: string[]): string {
  return [chosen, 'default'].find((it) => it !== undefined && offered.includes(it)) ?? offered[0] ?? '';
}

export function nicOn(networks: Schema<'Network'>[], name: string): Schema<'NicInput'>[] {
  return networks.filter((it) => it.name === name).map(({ bridge, vlan }) => ({ bridge, vlan }));
}
