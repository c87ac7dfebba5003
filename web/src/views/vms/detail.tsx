import { api, ok, versioned } from '../../api/client';
import type { Vm } from '../../api/types';
import { sentence } from '../../format';
import { EventsCard } from '../../parts/events';
import { nameOf, taskTitle } from '../../parts/names';
import { VmState } from '../../parts/states';
import { taskProgress, TaskTable, useTasks } from '../../parts/tasks';
import { Usage } from '../../parts/usage';
import { recentTasks } from '../../state/live';
import { useQuery } from '../../state/query';
import { path, usePath } from '../../state/router';
import { can } from '../../state/session';
import { useStore } from '../../state/store';
import { act } from '../../state/toasts';
import { Button, Card, Loaded, Menu, Notice, openDialog, Page, Tabs } from '../../ui';
import { vmActions } from './actions';
import { Checkpoints } from './checkpoints';
import { Clone } from './create';
import { Hardware } from './hardware';
import { hasDisplay } from './machine';
import { Placement } from './placement';
import { about, isOff, type Seen } from './requests';
import { EditProfile, Summary } from './summary';

/** The guest's addresses and heartbeat change without a change in the cluster. */
const REFRESH_MS = 10_000;
/** The actions that get a button of their own. */
const FREQUENT = ['Start', 'Restore', 'Resume', 'Migrate…', 'Shut down…'];

export function VmPage({ name }: { name: string }) {
  const load = async (): Promise<Seen> => {
    const { value, headers } = await versioned(api.GET('/vms/{vm}', { params: { path: { vm: name } } }));
    return { vm: value, headers };
  };
  const query = useQuery(load, [name], { everyMs: REFRESH_MS });
  const vm = query.data?.vm;
  return (
    <Page
      title={vm ? nameOf(vm) : name}
      parent={{ label: 'VMs', href: '/vms' }}
      badge={vm && <VmState state={vm.state} />}
      description={vm?.description}
      actions={query.data && <Actions seen={query.data} />}
    >
      <Loaded query={query}>{(seen) => <Sections key={seen.vm.id} seen={seen} base={path`/vms/${name}`} />}</Loaded>
    </Page>
  );
}

function Actions({ seen }: { seen: Seen }) {
  const { vm } = seen;
  const actions = vmActions([vm]).filter((item) => item !== false);
  const openExport = () => import('./transfer').then(({ ExportVm }) => openDialog(<ExportVm vm={vm} />));
  return (
    <>
      {actions
        .filter(({ label }) => FREQUENT.includes(label))
        .map(({ label, icon, onSelect }) => (
          <Button key={label} kind={icon === 'play' ? 'primary' : 'plain'} icon={icon} onClick={onSelect}>
            {label}
          </Button>
        ))}
      <Menu
        label="More actions"
        items={[
          can('vm.edit', vm.pool) && {
            label: 'Edit details…',
            icon: 'edit',
            onSelect: () => openDialog(<EditProfile seen={seen} />),
          },
          can('vm.create', vm.pool) && { label: 'Clone…', icon: 'copy', onSelect: () => openDialog(<Clone vm={vm} />) },
          can('vm.export', vm.pool) &&
            (isOff(vm) || vm.state === 'saved') && {
              label: 'Export…',
              icon: 'download',
              onSelect: () => act(openExport),
            },
          ...actions.filter(({ label }) => !FREQUENT.includes(label)),
        ]}
      >
        More
      </Menu>
    </>
  );
}

function Sections({ seen, base }: { seen: Seen; base: string }) {
  const { vm } = seen;
  const [, , tab] = usePath();
  const hasConsole = can('vm.console', vm.pool);
  const hasScreen = hasConsole && hasDisplay(vm);
  return (
    <>
      <Tabs
        tabs={[
          { label: 'Summary', href: base },
          hasScreen && { label: 'Screen', href: `${base}/screen` },
          hasConsole && { label: 'Console', href: `${base}/console` },
          { label: 'Hardware', href: `${base}/hardware` },
          { label: 'Placement', href: `${base}/placement` },
          { label: 'Checkpoints', href: `${base}/checkpoints`, count: vm.checkpoints.length },
          { label: 'Protection', href: `${base}/protection` },
          { label: 'Activity', href: `${base}/activity` },
        ]}
      />
      <Notices vm={vm} />
      {!tab && <Summary seen={seen} />}
      {!tab && <Usage load={(query) => ok(api.GET('/vms/{vm}/history', { params: { ...about(vm).params, query } }))} />}
      {tab === 'screen' && hasScreen && <Screen vm={vm} />}
      {tab === 'console' && hasConsole && <Console vm={vm} />}
      {tab === 'hardware' && <Hardware seen={seen} />}
      {tab === 'placement' && <Placement seen={seen} />}
      {tab === 'checkpoints' && <Checkpoints vm={vm} />}
      {tab === 'protection' && <Protection seen={seen} />}
      {tab === 'activity' && <Activity vm={vm} />}
    </>
  );
}

function Notices({ vm }: { vm: Vm }) {
  const task = useStore(recentTasks).tasks.find((it) => it.id === vm.task);
  const problem = vm.pending || (!task && !['stopped', 'saved'].includes(vm.state) && vm.reason);
  return (
    <>
      {task && (
        <Notice tone="busy">
          <a href={`/tasks/${task.id}`}>{taskTitle(task)}</a> <span class="muted">{taskProgress(task)}</span>
        </Notice>
      )}
      {problem && <Notice tone="warn" title={sentence(problem)} />}
      {vm.quarantined && (
        <Notice tone="warn" title="This VM is quarantined">
          It can reach {vm.quarantine_allow.join(', ') || 'no address'}.
        </Notice>
      )}
      {vm.filling_image && <Notice title={`Image ${vm.filling_image} is still being copied while it runs`} />}
      {vm.restoring_backup && <Notice title="Its disks are still being filled from a backup" />}
    </>
  );
}

function Screen({ vm }: { vm: Vm }) {
  const query = useQuery(() => import('./screen'), [], { live: false });
  return <Loaded query={query}>{({ VmScreen }) => <VmScreen vm={vm} />}</Loaded>;
}

function Console({ vm }: { vm: Vm }) {
  const query = useQuery(() => import('./terminal'), [], { live: false });
  return <Loaded query={query}>{({ VmTerminal }) => <VmTerminal vm={vm} />}</Loaded>;
}

function Protection({ seen }: { seen: Seen }) {
  const query = useQuery(() => import('./protection'), [], { live: false });
  return <Loaded query={query}>{({ VmProtection }) => <VmProtection seen={seen} />}</Loaded>;
}

function Activity({ vm }: { vm: Vm }) {
  return (
    <>
      <Card title="Tasks">
        <Loaded query={useTasks([`vm_id=${vm.id}`])}>{(tasks) => <TaskTable tasks={tasks} size={10} />}</Loaded>
      </Card>
      <EventsCard about={['vm', nameOf(vm)]} />
    </>
  );
}
