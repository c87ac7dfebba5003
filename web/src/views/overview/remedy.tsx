import { api, ok } from '../../api/client';
import type { Permission, Schema } from '../../api/types';
import { can, canAnywhere } from '../../state/session';
import { act, toast } from '../../state/toasts';
import { Button, Menu, openDialog } from '../../ui';
import { Migrate } from '../vms/migrate';

type Action = Exclude<Schema<'Attention'>['action'], ''>;

const named = (name: string) => ({ params: { path: { name } }, body: {} });

function onNode(dialog: 'Resume' | 'ConfirmDown' | 'RemoveNode') {
  return async (node: string) => {
    const Chosen = (await import('../nodes/actions'))[dialog];
    openDialog(<Chosen node={await ok(api.GET('/nodes/{node}', { params: { path: { node } } }))} />);
  };
}

async function backUp(vm: string) {
  const [{ BackUp }, { repositories }] = await Promise.all([
    import('../backups/actions'),
    ok(api.GET('/repositories')),
  ]);
  openDialog(<BackUp repositories={repositories} vm={vm} />);
}

const REMEDIES: Record<Action, [label: string, needs: Permission, run: (name: string) => Promise<unknown>]> = {
  'start-cluster': ['Start the cluster', 'cluster.manage', () => api.POST('/cluster/start', { body: {} })],
  'resume-failover': ['Turn HA on', 'node.maintain', (vm) => api.POST('/cluster/ha/on', { body: { vm } })],
  'remove-controller': [
    'Remove…',
    'cluster.manage',
    async (name) => (await import('../nodes/members')).controllerRemoval(name).onSelect(),
  ],
  'resume-node': ['Resume…', 'node.maintain', onNode('Resume')],
  'confirm-down': ['Confirm down…', 'node.fence', onNode('ConfirmDown')],
  'remove-node': ['Remove…', 'cluster.manage', onNode('RemoveNode')],
  unquarantine: [
    'End quarantine',
    'node.maintain',
    (node) => api.POST('/nodes/{node}/unquarantine', { params: { path: { node } }, body: {} }),
  ],
  'start-vm': ['Start', 'vm.power', (vm) => api.POST('/vms/{vm}/start', { params: { path: { vm } }, body: {} })],
  'migrate-vm': [
    'Migrate…',
    'vm.migrate',
    async (vm) => openDialog(<Migrate vms={[await ok(api.GET('/vms/{vm}', { params: { path: { vm } } }))]} />),
  ],
  'back-up': ['Back up…', 'backup.run', backUp],
  'run-policy': ['Run now', 'backup.manage', (name) => api.POST('/backup-policies/{name}/run', named(name))],
  'verify-repository': ['Verify', 'backup.run', async (name) => (await import('../backups/actions')).verify(name)],
  'resume-replication': [
    'Resume',
    'dr.manage',
    (name) => api.PATCH('/replications/{name}', { ...named(name), body: { paused: false } }),
  ],
  'test-notification': [
    'Send a test',
    'notification.manage',
    (name) => api.POST('/notifications/{name}/test', named(name)).then(() => toast('The test was sent')),
  ],
  'test-protection': [
    'Test again',
    'vm.view',
    (vm) =>
      api
        .GET('/protection', { params: { query: { vms: [vm], test: true } } })
        .then(() => toast('The tests were repeated')),
  ],
};

/** The button for a remedy that the cluster names, or a menu if it applies to several things. */
export function Remedy({ action, names = [''] }: { action: Action | ''; names?: string[] }) {
  // A newer leader may name others.
  if (!action || !(action in REMEDIES)) return null;
  const [label, needs, run] = REMEDIES[action];
  if (!(action === 'start-vm' ? canAnywhere(needs) : can(needs))) return null;
  const items = names.map((name) => ({ label: name, onSelect: () => act(() => run(name)) }));
  if (items.length > 1)
    return (
      <Menu small label={label} items={items}>
        {label}
      </Menu>
    );
  return (
    <Button small onClick={items[0]?.onSelect}>
      {label}
    </Button>
  );
}
