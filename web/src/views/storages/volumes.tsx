import { api, ok } from '../../api/client';
import { byName } from '../../api/order';
import type { Schema } from '../../api/types';
import { sentence } from '../../format';
import { allPages } from '../../parts/paging';
import { useQuery } from '../../state/query';
import { path } from '../../state/router';
import { can, canAnywhere } from '../../state/session';
import { Badge, Tag } from '../../ui';
import { confirmItem } from '../shared/actions';

export type Volume = Schema<'Volume'>;

export function useVolumes(kind: 'disk' | 'image' | 'export') {
  const page = (page_token: string) => ok(api.GET('/volumes', { params: { query: { kind, page_token } } }));
  const load = async () => (await allPages(page)).flatMap((it) => it.volumes).sort(byName);
  return useQuery(canAnywhere('vm.view') && load, [kind]);
}

export function VolumeName({ volume: { name, state, encrypted } }: { volume: Volume }) {
  return (
    <>
      <span class="strong">{name}</span> {state !== 'ready' && <Badge tone="busy">{sentence(state)}</Badge>}
      {encrypted && <Tag>Encrypted</Tag>}
    </>
  );
}

export function storageLink({ storage }: Volume) {
  return can('cluster.view') ? <a href={path`/storages/${storage}`}>{storage}</a> : storage;
}

export function deletion({ kind, name, pool, used_by }: Volume, consequence: string) {
  return (
    can('volume.manage', pool) &&
    kind !== 'upload' &&
    used_by.length === 0 &&
    confirmItem({
      action: 'Delete',
      subject: `${kind} ${name}`,
      consequence,
      typed: kind === 'disk' ? name : undefined,
      run: () => api.DELETE('/volumes/{kind}/{name}', { params: { path: { kind, name } } }),
    })
  );
}
