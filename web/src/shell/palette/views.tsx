// The views, and the actions that need no particular VM or node.

import type { ComponentChildren } from 'preact';
import { api, ok } from '../../api/client';
import type { Permission } from '../../api/types';
import { navigate } from '../../state/router';
import { can, canAnywhere } from '../../state/session';
import { openDialog, type IconName } from '../../ui';
import { ROUTES } from '../routes';
import type { Target } from './match';

/** By the name of a route. See the table of terms in docs/howto/from-other-products.md. */
const VIEW_WORDS: Record<string, string> = {
  '': 'dashboard datacenter summary health',
  vms: 'vm guest inventory clustered role',
  nodes: 'host esxi server hypervisor controller vcenter quorum witness qdevice corosync',
  storages:
    'datastore cluster shared volume csv san lun iscsi fibre channel multipath nfs ceph vsan spaces direct s2d disk vhdx vmdk',
  images: 'template iso content library',
  networks: 'virtual switch vswitch port group bridge sdn zone vlan firewall',
  backups: 'vzdump pbs restore',
  sites: 'replica replication disaster recovery dr',
  plans: 'site recovery manager srm runbook',
  incidents: 'alarm alert problem outage',
  tasks: 'job',
  events: 'log syslog',
  cluster: 'settings options datacenter ha manager drs admission control reserve functional level',
  access: 'user permission security',
  notifications: 'alarm alert mail webhook smtp',
  'warm-imports': 'cutover cut over wave test boot',
  account: 'password totp 2fa mfa',
};

// prettier-ignore
const SECTIONS: [label: string, href: string, icon: IconName, needs: Permission, words: string][] = [
  ['Backup policies', '/backups/policies', 'backup', 'backup.view', 'policy job schedule retention'],
  ['Backup repositories', '/backups/repositories', 'backup', 'backup.view', 'repository server datastore target pbs s3'],
  ['Restore a backup', '/backups/list', 'restore', 'backup.view', 'live instant file'],
  ['Grants', '/access/grants', 'key', 'access.manage', 'permission acl'],
  ['Roles', '/access/roles', 'key', 'access.manage', 'privilege permission'],
  ['Pools', '/access/pools', 'users', 'access.manage', 'resource cloud tenant quota'],
  ['API tokens', '/access/tokens', 'key', 'access.manage', ''],
  ['Directories', '/access/directories', 'users', 'access.manage', 'realm domain active directory ldap openid oidc sso'],
  ['Certificates', '/access/certificates', 'key', 'access.manage', ''],
];

export function views(): Target[] {
  const routes = ROUTES.filter((route) => route.allowed()).map(({ label, icon, name }) => ({
    label,
    icon,
    note: 'View',
    words: VIEW_WORDS[name],
    run: () => navigate(`/${name}`),
  }));
  const sections = SECTIONS.filter(([, , , needs]) => can(needs)).map(([label, href, icon, , words]) => ({
    label,
    icon,
    note: 'View',
    words,
    run: () => navigate(href),
  }));
  return [...routes, ...sections];
}

const operations = () => import('../../views/cluster/operations');
const names = (all: { name: string }[]) => all.map((it) => it.name);

interface Action {
  label: string;
  words: string;
  /** The view that has its button, and that shows its result. */
  href: string;
  allowed: boolean;
  /** Nothing if something else has to exist first. The view says what. */
  dialog: () => Promise<ComponentChildren>;
}

// prettier-ignore
const allActions = (): Action[] => [
  { label: 'Create VM', words: 'new virtual machine deploy template', href: '/vms', allowed: canAnywhere('vm.create'),
    dialog: () => import('../../views/vms/create').then(({ Create }) => <Create />) },
  { label: 'Import VM', words: 'deploy ova ovf appliance', href: '/vms', allowed: can('volume.manage') && canAnywhere('vm.create'),
    dialog: () => import('../../views/vms/transfer').then(({ ImportVm }) => <ImportVm />) },
  { label: 'Import VMs from another product', words: 'vmware esxi vsphere proxmox pve libvirt kvm hyper-v hyperv migrate in v2v adopt', href: '/vms', allowed: canAnywhere('vm.create'),
    dialog: () => import('../../views/vms/import').then(({ ImportWizard }) => <ImportWizard />) },
  { label: 'Import image', words: 'upload iso template qcow2 vhdx vmdk', href: '/images', allowed: can('volume.manage'),
    dialog: () => import('../../views/images').then(({ Import }) => <Import />) },
  { label: 'Create disk', words: 'new virtual hard volume', href: '/storages', allowed: canAnywhere('volume.manage'),
    dialog: () => import('../../views/storages/disks').then(({ CreateDisk }) => <CreateDisk />) },
  { label: 'Add storage', words: 'new datastore csv nfs', href: '/storages', allowed: can('storage.manage'),
    dialog: () => import('../../views/storages').then(({ AddStorage, edited }) => <AddStorage edited={edited} />) },
  { label: 'Create network', words: 'new virtual switch vswitch port group bridge vlan', href: '/networks', allowed: can('network.manage'),
    dialog: () => import('../../views/networks/dialogs').then(({ CreateNetwork }) => <CreateNetwork />) },
  { label: 'Add host', words: 'new node join esxi server', href: '/nodes', allowed: can('cluster.manage'),
    dialog: () => import('../../views/nodes/members').then(({ AddHost }) => <AddHost />) },
  { label: 'Validate cluster', words: 'validation check test', href: '/nodes', allowed: can('node.maintain'),
    dialog: () => import('../../views/nodes/validation').then(({ Validation }) => <Validation />) },
  { label: 'What if', words: 'forecast simulate failure capacity', href: '/nodes', allowed: can('cluster.view'),
    dialog: () => import('../../views/nodes/forecast').then(({ WhatIf }) => <WhatIf />) },
  { label: 'Update hosts', words: 'cluster-aware updating cau lifecycle manager remediate patch rolling reboot', href: '/cluster', allowed: can('cluster.manage'),
    dialog: () => operations().then(({ Maintain }) => <Maintain />) },
  { label: 'Balance the load', words: 'drs crs dynamic optimization rebalance', href: '/cluster', allowed: can('vm.migrate'),
    dialog: () => operations().then(({ Balance }) => <Balance />) },
  { label: 'Turn HA off', words: 'suspend failover disarm host monitoring', href: '/cluster', allowed: can('node.maintain'),
    dialog: () => operations().then(({ SuspendFailover }) => <SuspendFailover />) },
  { label: 'Shut down the cluster', words: 'shutdown power', href: '/cluster', allowed: can('cluster.manage'),
    dialog: () => operations().then(({ ShutDown }) => <ShutDown />) },
  { label: 'Add repository', words: 'new backup target datastore s3', href: '/backups/repositories', allowed: can('backup.manage'),
    dialog: () => import('../../views/backups/repositories').then(({ AddRepository }) => <AddRepository />) },
  { label: 'Add policy', words: 'new backup job schedule', href: '/backups/policies', allowed: can('backup.manage'),
    dialog: async () => {
      const [{ EditPolicy }, { repositories }] = await Promise.all([import('../../views/backups/policies'), ok(api.GET('/repositories'))]);
      return repositories.length > 0 && <EditPolicy repositories={repositories} />;
    } },
  { label: 'Invite a site', words: 'pair replica', href: '/sites', allowed: can('dr.manage'),
    dialog: () => import('../../views/sites/sites').then(({ Invite }) => <Invite />) },
  { label: 'Replicate VMs', words: 'enable replication replica', href: '/sites', allowed: can('dr.manage'),
    dialog: async () => {
      const [{ EnableReplication }, { sites }] = await Promise.all([import('../../views/sites/settings'), ok(api.GET('/sites'))]);
      return sites.length > 0 && <EnableReplication sites={names(sites)} />;
    } },
  { label: 'Create plan', words: 'new recovery srm', href: '/plans', allowed: can('dr.manage'),
    dialog: async () => {
      const [{ EditPlan }, { plans }] = await Promise.all([import('../../views/plans/dialogs'), ok(api.GET('/recovery-plans'))]);
      return <EditPlan others={names(plans)} />;
    } },
  { label: 'Create user', words: 'new add account', href: '/access', allowed: can('access.manage'),
    dialog: () => import('../../views/access/users').then(({ CreateUser }) => <CreateUser />) },
  { label: 'Grant a role', words: 'add permission', href: '/access/grants', allowed: can('access.manage'),
    dialog: () => import('../../views/access/grants').then(({ AddGrant }) => <AddGrant />) },
  { label: 'Create pool', words: 'new resource cloud tenant', href: '/access/pools', allowed: can('access.manage'),
    dialog: async () => {
      const [{ EditPool }, { pools }] = await Promise.all([import('../../views/access/pools'), ok(api.GET('/pools'))]);
      return <EditPool others={names(pools)} />;
    } },
  { label: 'Add notification target', words: 'new mail webhook alarm', href: '/notifications', allowed: can('notification.manage'),
    dialog: async () => {
      const [{ EditTarget }, { notifications }] = await Promise.all([import('../../views/notifications/form'), ok(api.GET('/notifications'))]);
      return <EditTarget others={names(notifications)} />;
    } },
];

export function actions(): Target[] {
  const target = ({ label, words, href, dialog }: Action): Target => ({
    label: `${label}…`,
    icon: 'arrow',
    note: 'Action',
    words,
    run: async () => {
      const content = await dialog();
      if (location.pathname !== href) navigate(href);
      if (content) openDialog(content);
    },
  });
  return allActions()
    .filter((it) => it.allowed)
    .map(target);
}
