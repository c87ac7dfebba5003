// The things that have a name, apart from VMs. Each list is short enough to be searched in the browser.

import { api, ok } from '../../api/client';
import type { Permission } from '../../api/types';
import { navigate, path } from '../../state/router';
import { can, canAnywhere } from '../../state/session';
import type { IconName } from '../../ui';
import { volumes } from '../../views/vms/resources';
import type { Target } from './match';

export interface Kind {
  note: string;
  icon: IconName;
  words: string;
  /** `vm.view` counts on a pool too, since the cluster then lists only what the pool has. */
  needs: Permission;
  list: () => Promise<{ name: string; id?: unknown }[]>;
  href: (name: string, id: string) => string;
}

// prettier-ignore
export const KINDS: Kind[] = [
  { note: 'Node', icon: 'node', words: 'host esxi server', needs: 'cluster.view',
    list: async () => (await ok(api.GET('/nodes'))).nodes, href: (name) => path`/nodes/${name}` },
  { note: 'Storage', icon: 'storage', words: 'datastore csv', needs: 'cluster.view',
    list: async () => (await ok(api.GET('/storages'))).storages, href: (name) => path`/storages/${name}` },
  { note: 'Network', icon: 'network', words: 'switch vswitch port group bridge', needs: 'vm.view',
    list: async () => (await ok(api.GET('/networks'))).networks, href: (name) => path`/networks/${name}` },
  { note: 'Image', icon: 'image', words: 'template iso', needs: 'vm.view',
    list: () => volumes('image'), href: () => '/images' },
  { note: 'Pool', icon: 'users', words: 'resource cloud', needs: 'vm.view',
    list: async () => (await ok(api.GET('/pools'))).pools, href: (name) => path`/vms?pool=${name}` },
  { note: 'Repository', icon: 'backup', words: 'backup datastore target', needs: 'backup.view',
    list: async () => (await ok(api.GET('/repositories'))).repositories, href: (name) => path`/backups/list?repository=${name}` },
  { note: 'Policy', icon: 'backup', words: 'backup job schedule', needs: 'backup.view',
    list: async () => (await ok(api.GET('/backup-policies'))).policies, href: () => '/backups/policies' },
  { note: 'Site', icon: 'site', words: 'replica', needs: 'dr.view',
    list: async () => (await ok(api.GET('/sites'))).sites, href: () => '/sites' },
  { note: 'Replication', icon: 'site', words: 'replica', needs: 'dr.view',
    list: async () => (await ok(api.GET('/replications'))).replications, href: (name) => path`/sites/replications/${name}` },
  { note: 'Recovery plan', icon: 'plan', words: 'srm', needs: 'dr.view',
    list: async () => (await ok(api.GET('/recovery-plans'))).plans, href: (name) => path`/plans/${name}` },
  { note: 'User', icon: 'user', words: 'account', needs: 'access.manage',
    list: async () => (await ok(api.GET('/users'))).users, href: () => '/access' },
  { note: 'Role', icon: 'key', words: '', needs: 'access.manage',
    list: async () => (await ok(api.GET('/roles'))).roles, href: () => '/access/roles' },
  { note: 'API token', icon: 'key', words: '', needs: 'access.manage',
    list: async () => (await ok(api.GET('/tokens'))).tokens, href: () => '/access/tokens' },
  { note: 'Directory', icon: 'users', words: 'realm domain', needs: 'access.manage',
    list: async () => (await ok(api.GET('/directories'))).directories, href: () => '/access/directories' },
  { note: 'Notification target', icon: 'bell', words: 'alarm mail webhook', needs: 'notification.manage',
    list: async () => (await ok(api.GET('/notifications'))).notifications, href: () => '/notifications' },
  { note: 'Incident', icon: 'warn', words: 'alarm outage', needs: 'vm.view',
    list: async () => (await ok(api.GET('/incidents'))).incidents.map(({ id, title }) => ({ name: title, id })), href: (_, id) => path`/incidents/${id}` },
  { note: 'Disk', icon: 'storage', words: 'volume vhdx vmdk', needs: 'vm.view',
    list: () => volumes('disk'), href: (name) => path`/storages?q=${name}` },
];

export function isVisible({ needs }: Kind): boolean {
  return needs === 'vm.view' ? canAnywhere(needs) : can(needs);
}

export async function objectsOf({ note, icon, words, list, href }: Kind): Promise<Target[]> {
  return (await list()).map(({ name, id }) => ({
    label: name,
    icon,
    note,
    words,
    run: () => navigate(href(name, String(id))),
  }));
}

/** A task is found by its number: `12`, `#12` or `task 12`. */
export function taskOf(text: string): Target[] {
  const id = /^(?:task )?#?(\d{1,15})$/i.exec(text)?.[1];
  if (!id || !canAnywhere('vm.view')) return [];
  return [{ label: `Task ${id}`, icon: 'task', note: 'Task', run: () => navigate(`/tasks/${id}`) }];
}
