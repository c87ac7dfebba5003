import { api } from '../../api/client';
import type { Schema } from '../../api/types';
import { dateTime, plural, quoted } from '../../format';
import { act, toast, toastWarnings } from '../../state/toasts';
import { startWork } from '../../state/work';
import {
  Checkbox,
  Confirm,
  Dialog,
  FormDialog,
  Notice,
  openDialog,
  SelectField,
  Table,
  Tag,
  useForm,
  type Option,
} from '../../ui';
import { NameField, StorageField } from '../shared/fields';
import { OneVmPicker, VmPicker } from '../shared/vm-picker';

export interface SectionProps {
  repositories: Schema<'Repository'>[];
}

type Result = Schema<'BackupProgress'>;

/** Runs work on backups in the task panel, and reports its result. */
export function backupWork(title: string, route: string, body: object, then: (result: Result) => void): Promise<void> {
  return startWork(title, { route, body }, { then });
}

export function RepositoryField({
  repositories,
  ...bound
}: SectionProps & { value: string; onChange: (value: string) => void }) {
  return <SelectField label="Repository" options={repositories.map((it) => it.name)} {...bound} />;
}

const CONSISTENCY: Record<string, string> = {
  application: 'Application',
  'file-system': 'File system',
  crash: 'Crash',
  stopped: 'Stopped VM',
};

export function consistency(level: string, note = '') {
  return (
    level && (
      <span title={note || undefined}>
        <Tag>{CONSISTENCY[level] ?? level}</Tag>
      </span>
    )
  );
}

export const FREEZE: Option[] = [
  ['try', 'If the guest agent answers'],
  ['require', 'Always, or fail'],
  ['never', 'Never'],
];

export function BackUp({ repositories, vm = '' }: SectionProps & { vm?: string }) {
  const { values, bind } = useForm({ vms: vm ? [vm] : [], repository: repositories[0]?.name ?? '', freeze: 'try' });
  const { vms, repository, freeze } = values;
  // `detach` alone keeps a backup running, also at cluster version 2. With `keep_running`, it would not do so there.
  const body = { repository, vms, no_freeze: freeze === 'never', require_freeze: freeze === 'require', detach: true };
  const start = () => api.POST('/backups', { body }).then(() => toast(`The backup of ${vms.join(', ')} has begun`));
  return (
    <FormDialog title="Back up now" action="Back up" onSubmit={start}>
      <VmPicker
        label="VMs"
        required
        max={32}
        hint="Up to 32. They are backed up at one instant, and keep running."
        {...bind('vms')}
      />
      <div class="fields">
        <RepositoryField repositories={repositories} {...bind('repository')} />
        <SelectField label="Freeze file systems" options={FREEZE} {...bind('freeze')} />
      </div>
    </FormDialog>
  );
}

function showDamage(repository: string, damaged: Result['damaged']): void {
  openDialog(
    <Dialog wide title={`Damage in ${repository}`}>
      <Notice tone="error">{plural(damaged.length, 'backup')} cannot be restored. Back these VMs up again.</Notice>
      <Table
        label="Damaged backups"
        rows={damaged}
        columns={[
          { title: 'Backup', cell: (it) => <span class="mono">{it.id}</span> },
          { title: 'VM', cell: (it) => it.vm },
          { title: 'Time', cell: (it) => it.at_ms > 0 && dateTime(it.at_ms) },
          { title: 'Problem', kind: 'text', cell: (it) => quoted(it.problem) },
        ]}
      />
    </Dialog>,
  );
}

export function CopyBackups({ repositories, from }: SectionProps & { from: string }) {
  const others = repositories.map((it) => it.name).filter((name) => name !== from);
  const { values, bind } = useForm({ to: others[0] ?? '', vm: '' });
  const report = ({ damaged, backup_count }: Result) => {
    toast(`Copied ${plural(backup_count, 'backup')} to ${values.to}`);
    if (damaged.length > 0) showDamage(from, damaged);
  };
  const start = () => backupWork(`Copy ${from} to ${values.to}`, '/backups/copy', { from, ...values }, report);
  return (
    <FormDialog title={`Copy the backups of ${from}`} action="Copy" onSubmit={start}>
      <SelectField label="To repository" hint="Only what it lacks is sent." options={others} {...bind('to')} />
      <OneVmPicker label="VM" anyName placeholder="All VMs" {...bind('vm')} />
    </FormDialog>
  );
}

export function TestRestore({ backup: { id, vm_name, repository } }: { backup: Schema<'Backup'> }) {
  const title = `Test the restore of ${vm_name}`;
  const report = ({ notes }: Result) => {
    toast(`The restore test of ${vm_name} passed`);
    toastWarnings(notes);
  };
  return (
    <Confirm
      title={title}
      action="Test"
      onSubmit={() => backupWork(title, '/backups/test', { choice: { repository, id } }, report)}
    >
      <p>
        The backup boots as a temporary VM on an isolated network. The test passes if its guest agent answers within ten
        minutes. It needs as much memory and space as the original.
      </p>
    </Confirm>
  );
}

export function verify(repository: string, of?: Schema<'Backup'>): void {
  const report = ({ damaged, backup_count }: Result) => {
    if (damaged.length === 0) return toast(`Verified ${plural(backup_count, 'backup')}: no damage`);
    showDamage(repository, damaged);
  };
  const title = `Verify ${of ? `the backups of ${of.vm_name}` : repository}`;
  act(() => backupWork(title, '/backups/verify', { repository, vm: of?.vm_id }, report));
}

export function Restore({ backup }: { backup: Schema<'Backup'> }) {
  const { id, vm_name: vm, vm_exists, repository, at_ms } = backup;
  const modes: Option[] = [
    ['copy', 'A new VM beside the original'],
    vm_exists ? ['replace', 'The disks of the original VM'] : ['original', 'The original VM, which was deleted'],
  ];
  const { values, bind } = useForm({
    mode: 'copy',
    name: `${vm.slice(0, 54)}-restored`,
    storage: '',
    start: true,
    startCopy: false,
    copy_first: false,
    no_nics: false,
  });
  const { mode, startCopy, ...options } = values;
  const start = mode === 'copy' ? startCopy : values.start;
  const replace = mode === 'replace';
  const name = mode === 'copy' ? values.name : '';
  const body = {
    ...options,
    choice: { repository, id },
    name,
    replace,
    start,
    copy_first: start && values.copy_first,
    no_nics: !replace && values.no_nics,
  };
  const report = ({ notes }: Result) => {
    toast(`Restored ${name || vm}`);
    toastWarnings(notes);
  };
  return (
    <Confirm
      title={`Restore ${vm}`}
      action="Restore"
      danger={replace}
      typed={replace ? vm : undefined}
      onSubmit={() => backupWork(`Restore ${name || vm}`, '/backups/restore', body, report)}
    >
      <p>
        From the backup of {dateTime(at_ms)} in {repository}.
      </p>
      <SelectField label="Restore as" options={modes} {...bind('mode')} />
      {mode === 'copy' && <NameField label="Name of the new VM" {...bind('name')} />}
      {mode === 'copy' && (
        <Notice tone="warn">
          The copy gets the tags and placement rules that {vm} had, so backup policies that select those tags cover it
          too.{!values.no_nics && ' It is on the same networks, with new MAC addresses but any static IP addresses.'}
        </Notice>
      )}
      {replace && (
        <Notice tone="warn">
          {vm} must be stopped. It goes back to the time of the backup. Its present disks are renamed and detached, not
          deleted.
        </Notice>
      )}
      <StorageField automatic="Where each disk was" {...bind('storage')} />
      <Checkbox
        label="Start the VM"
        hint="It boots at once, and fetches its blocks from the repository as it needs them."
        {...bind(mode === 'copy' ? 'startCopy' : 'start')}
      />
      {start && <Checkbox label="Copy all data before it starts" {...bind('copy_first')} />}
      {!replace && (
        <Checkbox label="Leave out its NICs" hint="Keeps a copy from disturbing the original." {...bind('no_nics')} />
      )}
    </Confirm>
  );
}
