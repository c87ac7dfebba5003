import { api, ok } from '../../api/client';
import { toApiError } from '../../api/error';
import { runTask } from '../../api/task';
import type { Schema, Vm } from '../../api/types';
import { bytes, dateTime, quoted, sentence } from '../../format';
import { nameOf } from '../../parts/names';
import { path } from '../../state/router';
import { can } from '../../state/session';
import { startWork } from '../../state/work';
import {
  Badge,
  Button,
  Card,
  Confirm,
  Empty,
  FormDialog,
  Menu,
  Notice,
  openDialog,
  SelectField,
  Table,
  TextField,
  Time,
  useForm,
} from '../../ui';
import { forEach, Names } from './bulk';
import { about, deleteCheckpoint, finished, isOff, isUp, subject } from './requests';

type Checkpoint = Schema<'Checkpoint'>;

export function Checkpoints({ vm }: { vm: Vm }) {
  const allowed = can('vm.checkpoint', vm.pool);
  const take = allowed && (isUp(vm) || isOff(vm)) && (
    <Button small icon="plus" onClick={() => openDialog(<TakeCheckpoint vms={[vm]} />)}>
      Take checkpoint
    </Button>
  );
  const menu = (checkpoint: Checkpoint) => (
    <Menu
      small
      label={`Actions for ${checkpoint.name}`}
      items={[
        !checkpoint.invalid &&
          (isOff(vm) || can('vm.power', vm.pool)) && {
            label: 'Revert…',
            icon: 'restore',
            onSelect: () => openDialog(<Revert {...{ vm, checkpoint }} />),
          },
        {
          label: 'Delete…',
          icon: 'trash',
          danger: true,
          onSelect: () => openDialog(<Delete {...{ vm, checkpoint }} />),
        },
      ]}
    />
  );
  return (
    <Card title="Checkpoints" actions={take}>
      <Table
        label="Checkpoints"
        rows={vm.checkpoints.toReversed()}
        rowKey={(it) => it.name}
        empty={
          <Empty icon="restore" title="No checkpoints">
            A checkpoint is a moment that the VM can return to. It is on the same storage, so it is not a backup.
          </Empty>
        }
        columns={[
          { title: 'Name', cell: (it) => <span class="strong">{it.name}</span> },
          {
            title: 'State',
            cell: (it) =>
              it.invalid ? (
                <>
                  <Badge tone="error">Invalid</Badge> {sentence(it.invalid)}
                </>
              ) : (
                <Badge tone={it.state === 'taken' ? 'ok' : 'busy'}>{sentence(it.state)}</Badge>
              ),
          },
          { title: 'Contents', cell: (it) => (it.disks_only ? 'Disks' : 'Memory and disks') },
          { title: 'Copy', cell: (it) => (it.thin ? 'Thin' : 'Full') },
          { title: 'Size', kind: 'number', cell: (it) => bytes(it.bytes) },
          { title: 'Taken', cell: (it) => <Time ms={it.at_ms} never="Not yet" /> },
          { title: 'By', cell: (it) => it.requested_by },
          allowed && { title: 'Actions', kind: 'actions', cell: menu },
        ]}
      />
    </Card>
  );
}

export function TakeCheckpoint({ vms }: { vms: Vm[] }) {
  const { values, bind } = useForm({ copy: '', name: dateTime(Date.now()).replace(' ', '-').replaceAll(':', '') });
  const body = { name: values.name, thin: values.copy ? values.copy === 'thin' : null };
  const title = `Checkpoint ${subject(vms)}`;
  const run = async (vm: Vm, signal: AbortSignal, accepted: () => void) => {
    const request = { route: path`/vms/${vm.id}/disk-checkpoints`, body };
    if (isUp(vm)) {
      const reply = ok(api.POST('/vms/{vm}/checkpoints', { ...about(vm), body }));
      await reply;
      accepted();
      // Each one writes all of a guest's memory, so only a few run at a time.
      if (vms.length > 1) await finished(reply, signal);
    } else if (vms.length === 1) await startWork(title, request);
    else await runTask(request, signal, accepted);
  };
  const hint = [
    vms.some(isUp) && 'A running VM keeps its memory and disks, and pauses briefly.',
    vms.some(isOff) && 'A VM that is off keeps only its disks.',
  ]
    .filter(Boolean)
    .join(' ');
  return (
    <FormDialog
      title={title}
      action="Take checkpoint"
      onSubmit={() => forEach({ action: 'Checkpoint', vms, run, typed: ['name'] })}
    >
      <Names vms={vms} />
      <TextField label="Name" hint={hint} required {...bind('name')} />
      <SelectField
        label="Copy"
        hint="A thin one is quick, grows as the guest writes, and depends on the disks."
        options={[
          ['', 'As the cluster is set'],
          ['thin', 'Thin'],
          ['full', 'Full'],
        ]}
        {...bind('copy')}
        field="thin"
      />
    </FormDialog>
  );
}

async function turnOff(vm: Vm): Promise<void> {
  const verb = vm.state === 'saved' ? 'discard' : 'stop';
  await finished(ok(api.POST(`/vms/{vm}/${verb}`, { ...about(vm), body: {} })));
}

/** Throws if the cluster would refuse the revert once the VM is off. A leader of release 0.3 cannot tell. */
async function checkRevert(vm: Vm, name: string): Promise<void> {
  try {
    await api.POST('/vms/{vm}/checkpoints/{name}/check-restore', { params: { path: { vm: vm.id, name } }, body: {} });
  } catch (error) {
    if (toApiError(error).code !== 'unimplemented') throw error;
  }
}

function Revert({ vm, checkpoint: { name, at_ms, disks_only, restore_changes } }: { vm: Vm; checkpoint: Checkpoint }) {
  const revert = async () => {
    if (!isOff(vm)) {
      await checkRevert(vm, name);
      await turnOff(vm);
    }
    if (disks_only)
      return startWork(`Revert ${nameOf(vm)}`, { route: path`/vms/${vm.id}/disk-checkpoints/${name}/restore` });
    await api.POST('/vms/{vm}/checkpoints/{name}/restore', { params: { path: { vm: vm.id, name } }, body: {} });
  };
  return (
    <Confirm title={`Revert ${nameOf(vm)} to ${name}`} action="Revert" onSubmit={revert}>
      <Notice tone="warn" title={`Everything that it wrote after ${dateTime(at_ms)} will be lost`}>
        {!isOff(vm) && 'It is powered off first. '}
        {disks_only ? 'It is left stopped.' : 'It then runs on from that moment.'}
      </Notice>
      {restore_changes.length > 0 && <p>Its hardware changes too: {quoted(restore_changes.join('; '))}.</p>}
    </Confirm>
  );
}

function Delete({ vm, checkpoint }: { vm: Vm; checkpoint: Checkpoint }) {
  const { name } = checkpoint;
  const remove = () => deleteCheckpoint(vm, checkpoint);
  return (
    <Confirm title={`Delete checkpoint ${name}`} action="Delete" onSubmit={remove}>
      {`You will not be able to revert ${nameOf(vm)} to it.`}
    </Confirm>
  );
}
