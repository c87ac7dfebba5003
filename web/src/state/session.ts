import { api, ok, rejections } from '../api/client';
import type { Permission, Schema } from '../api/types';
import { createStore } from './store';

/** Undefined until the controller has answered, and null if nobody is logged in. */
export const session = createStore<Schema<'Session'> | null | undefined>(undefined);

rejections.subscribe(() => session.set(null));

/** Asks who is logged in. The whole console renders again if the answer has changed. */
export async function loadSession(): Promise<void> {
  const next = await ok(api.GET('/session'));
  if (JSON.stringify(next) !== JSON.stringify(session.get())) session.set(next);
}

/** Whether the cluster version is at least `version`. */
export function hasVersion(version: number): boolean {
  return (session.get()?.cluster_version ?? 0) >= version;
}

/** Whether the user has a permission on the cluster, or on the given pool. */
export function can(permission: Permission, pool?: string): boolean {
  const current = session.get();
  if (!current) return false;
  return current.permissions.includes(permission) || (!!pool && poolsWith(permission).includes(pool));
}

/** Whether the user has a permission on the cluster or on any pool. */
export function canAnywhere(permission: Permission): boolean {
  return can(permission) || poolsWith(permission).length > 0;
}

/** The pools on which a permission is granted, apart from any grant on the cluster. */
export function poolsWith(permission: Permission): string[] {
  return (session.get()?.pools ?? []).filter((it) => it.permissions.includes(permission)).map((it) => it.pool);
}
