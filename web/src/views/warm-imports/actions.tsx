import { api, ok } from '../../api/client';
import { cancelTask } from '../../api/task';
import { plural } from '../../format';
import { can } from '../../state/session';
import { act } from '../../state/toasts';
import { FormDialog, Notice, NumberField, SelectField, useForm, type MenuItem } from '../../ui';
import { confirmItem, dialogItem } from '../shared/actions';
import { forEachNamed, someOf } from '../vms/bulk';
import { beginTasks } from '../vms/import/begin';
import { ConvertField } from '../vms/import/fields';
import { NEEDED } from '../vms/import/source';
import { CutoverWizard } from './cutover';
import { nameOf, subject, type WarmImport } from './cutovers';

const WAIT_MINUTES_MAX = 1440;
/** The clones of one selection run at the same time, and each takes the whole memory of its VM. */
const TESTS_MAX = 4;
const KEEP = [
  ['0', 'Not at all'],
  ['600', 'For 10 minutes'],
  ['3600', 'For an hour'],
  ['28800', 'For 8 hours'],
] as const;

/** Each action takes those of the imports whose state allows it. */
export function warmActions(imports: WarmImport[]): (MenuItem | false)[] {
  if (!can('volume.manage')) return [];
  const ready = imports.filter((it) => it.state === 'ready');
  const testing = imports.filter((it) => it.state === 'testing');
  const idle = imports.filter((it) => !it.busy_task);
  const mayCutOver = NEEDED.every((it) => can(it));
  return [
    ready.length > 0 && dialogItem('Test boot', 'flask', <TestBoot imports={ready} />),
    testing.length > 0 && { label: 'End the test', icon: 'close', onSelect: () => act(() => endTests(testing)) },
    ready.length > 0 && mayCutOver && dialogItem('Cut over', 'arrow', <CutoverWizard imports={ready} />),
    idle.length > 0 && discardItem(idle),
  ];
}

function endTests(vms: WarmImport[]): Promise<void> {
  const run = async (it: WarmImport) => void (await cancelTask(it.busy_task));
  return forEachNamed({ action: 'End the test', vms, run }, nameOf);
}

function discardItem(vms: WarmImport[]): MenuItem {
  const run = async (it: WarmImport) => void (await cancelTask(it.task));
  return confirmItem({
    action: 'Discard',
    subject: vms.length === 1 ? `the copy of ${subject(vms)}` : plural(vms.length, 'copy', 'copies'),
    consequence: `This deletes the copied disks of ${someOf(vms.map(nameOf))}. The sources keep theirs.`,
    run: () => forEachNamed({ action: 'Discard', vms, run }, nameOf),
  });
}

function TestBoot({ imports }: { imports: WarmImport[] }) {
  const { values, bind } = useForm({ minutes: 10, keep_s: '0', convert: false });
  const body = { wait_s: values.minutes * 60, keep_s: Number(values.keep_s), convert: values.convert, detach: true };
  const run = ({ name }: WarmImport, signal: AbortSignal) =>
    ok(api.POST('/warm-imports/{name}/test', { params: { path: { name } }, body, signal }));
  const areTooMany = imports.length > TESTS_MAX;
  return (
    <FormDialog
      title={`Test boot ${subject(imports)}`}
      action="Test"
      disabled={areTooMany}
      onSubmit={() => beginTasks('Test boot', imports, nameOf, run)}
    >
      <p>
        A clone of each copy boots on an isolated network, and is then deleted. The test passes when qemu-guest-agent
        answers in the guest.
      </p>
      {areTooMany && (
        <Notice tone="error" title={`Select at most ${TESTS_MAX} VMs for a test`}>
          Their clones boot at the same time, and each takes as much memory as its VM.
        </Notice>
      )}
      {imports.length > 1 && !areTooMany && (
        <p class="muted">These boot at the same time: {someOf(imports.map(nameOf))}</p>
      )}
      <div class="fields">
        <NumberField
          label="Wait for the agent (minutes)"
          min={1}
          max={WAIT_MINUTES_MAX}
          {...bind('minutes')}
          field="wait_s"
        />
        <SelectField label="Keep the clone" hint="For a look at its screen" options={KEEP} {...bind('keep_s')} />
      </div>
      <ConvertField {...bind('convert')} />
    </FormDialog>
  );
}
