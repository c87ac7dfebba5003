import { useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import type { Permission, Vm } from '../../api/types';
import { plural } from '../../format';
import { nameOf } from '../../parts/names';
import { navigate, path } from '../../state/router';
import { can } from '../../state/session';
import { act, toast, toastWarnings } from '../../state/toasts';
import { Checkbox, Confirm, openDialog, type IconName, type MenuItem } from '../../ui';
import { forEach, Names, someOf } from './bulk';
import { TakeCheckpoint } from './checkpoints';
import { Migrate } from './migrate';
import { about, inState, isOff, isUp, subject } from './requests';

export const BULK_PERMISSIONS: Permission[] = [
  'vm.power',
  'vm.migrate',
  'vm.delete',
  'vm.edit',
  'vm.checkpoint',
  'backup.run',
  'access.manage',
];

interface PowerAction {
  label: string;
  icon: IconName;
  verb: 'start' | 'restore' | 'resume' | 'pause' | 'save' | 'shutdown' | 'reboot' | 'stop' | 'discard';
  body?: object;
  applies: (vm: Vm) => boolean;
  /** What is lost. An action with a consequence asks first. */
  consequence?: string;
  danger?: boolean;
}

const POWER: PowerAction[] = [
  { label: 'Start', icon: 'play', verb: 'start', applies: isOff },
  { label: 'Restore', icon: 'play', verb: 'restore', applies: inState('saved') },
  { label: 'Resume', icon: 'play', verb: 'resume', applies: inState('paused') },
  {
    label: 'Pause',
    icon: 'pause',
    verb: 'pause',
    applies: inState('running'),
    consequence: 'The guest stops responding until you resume it. Its memory stays on its node.',
  },
  {
    label: 'Save',
    icon: 'download',
    verb: 'save',
    applies: isUp,
    consequence: 'The guest stops responding until you restore it. Its memory is written to the shared storage.',
  },
  {
    label: 'Shut down',
    icon: 'power',
    verb: 'shutdown',
    applies: inState('running'),
    consequence: 'The guest is asked to shut down, and stays off until you start it.',
  },
  {
    label: 'Reboot',
    icon: 'restore',
    verb: 'reboot',
    applies: inState('running'),
    consequence:
      'The guest is asked to shut down. The VM then starts with its pending changes, possibly on another node.',
  },
  {
    label: 'Reset',
    icon: 'restore',
    verb: 'reboot',
    body: { hard: true },
    applies: isUp,
    consequence: 'The VM is powered off and started again. Data that the guest has not written to disk will be lost.',
    danger: true,
  },
  {
    label: 'Power off',
    icon: 'power',
    verb: 'stop',
    applies: (vm) => vm.state !== 'saved' && (!isOff(vm) || vm.desired === 'running'),
    consequence: 'This is like pulling the plug. Data that the guest has not written to disk will be lost.',
    danger: true,
  },
  {
    label: 'Discard state',
    icon: 'trash',
    verb: 'discard',
    applies: inState('saved'),
    consequence: 'The saved memory is deleted. Data that the guest had not written to disk will be lost.',
    danger: true,
  },
];

/** What the user may do with these VMs. Each action takes those of them that it applies to. */
export function vmActions(all: Vm[]): (MenuItem | false)[] {
  const those = (permission: Permission, applies: (vm: Vm) => boolean = () => true) =>
    all.filter((vm) => can(permission, vm.pool) && applies(vm));
  const movable = those('vm.migrate', isUp);
  const deletable = those('vm.delete', (vm) => isOff(vm) || vm.state === 'saved');
  const steady = those('vm.checkpoint', (vm) => isUp(vm) || isOff(vm));
  return [
    movable.length > 0 && { label: 'Migrate…', icon: 'migrate', onSelect: () => openDialog(<Migrate vms={movable} />) },
    ...POWER.map((action) => powerItem(action, those('vm.power', action.applies))),
    steady.length > 0 && {
      label: 'Checkpoint…',
      icon: 'clock',
      onSelect: () => openDialog(<TakeCheckpoint vms={steady} />),
    },
    can('backup.view') && loadedItem('Back up…', 'backup', 'BackUpVms', those('backup.run')),
    loadedItem('Tag…', 'tag', 'TagVms', those('vm.edit')),
    loadedItem('Set pool…', 'users', 'SetPool', those('access.manage')),
    deletable.length > 0 && {
      label: 'Delete…',
      icon: 'trash',
      danger: true,
      onSelect: () => openDialog(<Delete vms={deletable} />),
    },
  ];
}

function loadedItem(
  label: string,
  icon: IconName,
  dialog: 'BackUpVms' | 'TagVms' | 'SetPool',
  vms: Vm[],
): MenuItem | false {
  const open = async () => {
    const Chosen = (await import('./bulk-dialogs'))[dialog];
    openDialog(<Chosen vms={vms} />);
  };
  return vms.length > 0 && { label, icon, onSelect: () => act(open) };
}

function powerItem(
  { label, icon, verb, body = {}, consequence, danger = false }: PowerAction,
  vms: Vm[],
): MenuItem | false {
  if (vms.length === 0) return false;
  const run = () =>
    forEach({ action: label, vms, run: (vm) => ok(api.POST(`/vms/{vm}/${verb}`, { ...about(vm), body })) });
  if (!consequence) return { label, icon, onSelect: () => act(run) };
  const dialog = () => (
    <Confirm title={`${label}: ${subject(vms)}`} action={label} danger={danger} onSubmit={run}>
      <p>{consequence}</p>
      <Names vms={vms} />
    </Confirm>
  );
  return { label: `${label}…`, icon, danger, onSelect: () => openDialog(dialog()) };
}

function Delete({ vms }: { vms: Vm[] }) {
  const [withDisks, setWithDisks] = useState(false);
  const disks = Object.fromEntries(vms.flatMap((vm) => Object.entries(vm.managed_disks)));
  const names = Object.values(disks);
  const mayPurge = names.length > 0 && vms.every((vm) => can('volume.manage', vm.pool));
  const kept = new Set<string>();
  const run = async (vm: Vm) => {
    if (withDisks) {
      // Only the disks that the dialog has counted. An empty list would select all.
      const body = { only_disks: [...Object.keys(vm.managed_disks), ''] };
      const reply = await ok(api.POST('/vms/{vm}/purge', { ...about(vm), body }));
      for (const name of reply.kept_disks) kept.add(name);
      for (const name of reply.deleted_disks) kept.delete(name);
    } else await api.DELETE('/vms/{vm}', about(vm));
    if (`${location.pathname}/`.startsWith(path`/vms/${nameOf(vm)}/`)) navigate('/vms');
    if (vms.length === 1) toast(`Deleted ${nameOf(vm)}`);
  };
  const afterwards = () => toastWarnings(kept.size > 0 ? [`these disks were kept: ${someOf([...kept])}`] : []);
  // A disk that several of the VMs share goes with the last of them.
  const remove = () => forEach({ action: 'Delete', vms, run, inTurn: withDisks, afterwards });
  return (
    <Confirm
      title={`Delete ${subject(vms)}`}
      action="Delete"
      typed={withDisks ? subject(vms) : undefined}
      onSubmit={remove}
    >
      <p>
        The configuration and any saved memory are deleted permanently. Backups are kept
        {withDisks ? '.' : ', and so are disks.'}
      </p>
      {vms.some((vm) => vm.checkpoints.length > 0) && (
        <p>
          {withDisks
            ? 'All checkpoints are deleted too.'
            : `To delete a VM that has checkpoints, first delete them on its Checkpoints tab${mayPurge ? ', or delete its disks too' : ''}.`}
        </p>
      )}
      <Names vms={vms} />
      {mayPurge && (
        <Checkbox
          label={`Also delete ${plural(names.length, 'managed disk')} with all data`}
          hint={`${someOf(names)}. A disk that another VM uses is kept.`}
          value={withDisks}
          onChange={setWithDisks}
        />
      )}
    </Confirm>
  );
}
