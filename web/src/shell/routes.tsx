import type { ComponentType } from 'preact';
import type { Permission } from '../api/types';
import { useQuery } from '../state/query';
import { can, canAnywhere } from '../state/session';
import { Button, Loading, NotFound, Notice, Page, type IconName } from '../ui';
import Overview from '../views/overview';
import Vms from '../views/vms';

export interface Route {
  /** The first segment of its paths. */
  name: string;
  label: string;
  icon: IconName;
  /** Its heading in the navigation. Without one it is not listed there. */
  group?: string;
  allowed: () => boolean;
  view: ComponentType | { load: () => Promise<{ default: ComponentType }> };
}

const seesVms = () => canAnywhere('vm.view');
const needs = (permission: Permission) => () => can(permission);

// prettier-ignore
export const ROUTES: Route[] = [
  { name: '', label: 'Overview', icon: 'overview', group: '', allowed: seesVms, view: Overview },
  { name: 'vms', label: 'Virtual machines', icon: 'vm', group: '', allowed: seesVms, view: Vms },
  { name: 'nodes', label: 'Nodes', icon: 'node', group: '', allowed: needs('cluster.view'), view: { load: () => import('../views/nodes') } },
  { name: 'storages', label: 'Storage', icon: 'storage', group: 'Resources', allowed: seesVms, view: { load: () => import('../views/storages') } },
  { name: 'images', label: 'Images', icon: 'image', group: 'Resources', allowed: seesVms, view: { load: () => import('../views/images') } },
  { name: 'networks', label: 'Networks', icon: 'network', group: 'Resources', allowed: seesVms, view: { load: () => import('../views/networks') } },
  { name: 'backups', label: 'Backups', icon: 'backup', group: 'Protection', allowed: needs('backup.view'), view: { load: () => import('../views/backups') } },
  { name: 'sites', label: 'Sites', icon: 'site', group: 'Protection', allowed: needs('dr.view'), view: { load: () => import('../views/sites') } },
  { name: 'plans', label: 'Recovery plans', icon: 'plan', group: 'Protection', allowed: needs('dr.view'), view: { load: () => import('../views/plans') } },
  { name: 'incidents', label: 'Incidents', icon: 'warn', group: 'Activity', allowed: seesVms, view: { load: () => import('../views/incidents') } },
  { name: 'tasks', label: 'Tasks', icon: 'task', group: 'Activity', allowed: seesVms, view: { load: () => import('../views/tasks') } },
  { name: 'events', label: 'Events', icon: 'event', group: 'Activity', allowed: seesVms, view: { load: () => import('../views/events') } },
  { name: 'cluster', label: 'Cluster', icon: 'shield', group: 'Administration', allowed: needs('cluster.view'), view: { load: () => import('../views/cluster') } },
  { name: 'access', label: 'Access', icon: 'users', group: 'Administration', allowed: needs('access.manage'), view: { load: () => import('../views/access') } },
  { name: 'audit', label: 'Audit log', icon: 'audit', group: 'Administration', allowed: needs('audit.view'), view: { load: () => import('../views/audit') } },
  { name: 'notifications', label: 'Notifications', icon: 'bell', group: 'Administration', allowed: needs('notification.manage'), view: { load: () => import('../views/notifications') } },
  { name: 'warm-imports', label: 'Warm imports', icon: 'clock', allowed: needs('vm.create'), view: { load: () => import('../views/warm-imports') } },
  { name: 'account', label: 'Account', icon: 'user', allowed: () => true, view: { load: () => import('../views/account') } },
];

/** The view that owns the paths below `name`. */
export function View({ name }: { name: string }) {
  const allowed = ROUTES.filter((route) => route.allowed());
  const view = (allowed.find((route) => route.name === name) ?? (name ? undefined : allowed[0]))?.view ?? NotFound;
  const lazy = useQuery('load' in view && view.load, [name], { live: false });
  const Loaded = 'load' in view ? lazy.data?.default : view;
  if (Loaded) return <Loaded />;
  if (!lazy.error) return <Loading />;
  return (
    <Page title="This view did not load" actions={<Button onClick={() => location.reload()}>Reload</Button>}>
      <Notice tone="error">The controller is unreachable, or it has been upgraded since this page was opened.</Notice>
    </Page>
  );
}
