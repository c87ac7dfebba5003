import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { bytes, dateTime, plural } from '../../format';
import { toast, toastWarnings } from '../../state/toasts';
import { Confirm, FormDialog, NumberField, openDialog, Table, TextField, useForm } from '../../ui';
import { TimeZoneField } from '../shared/pickers';
import { OneVmPicker } from '../shared/vm-picker';
import { backupWork } from './actions';
import { PERIODS } from './policies';

type Result = Schema<'BackupProgress'>;

/** Asks for a retention, and then for a confirmation of what it would delete. */
export function Prune({ repository }: { repository: string }) {
  const keep = useForm({ last: 0, hourly: 0, daily: 0, weekly: 0, monthly: 0 });
  const { values, bind } = useForm({
    vm: '',
    time_zone: Intl.DateTimeFormat().resolvedOptions().timeZone,
    release_pins_of: '',
  });
  const [title, body] = [`Prune ${repository}`, { repository, keep: keep.values, ...values }];
  const prune = () =>
    backupWork(title, '/backups/prune', body, ({ freed_bytes, notes }: Result) => {
      toast(`Freed ${bytes(freed_bytes)}`);
      toastWarnings(notes);
    });
  const preview = async () => {
    const { backups, backup_count } = await ok(api.POST('/backups/prune', { body: { ...body, dry_run: true } }));
    openDialog(
      <Confirm title={title} action="Prune" onSubmit={prune}>
        <p>
          This deletes {plural(Math.max(backup_count, backups.length), 'backup')} permanently, and frees unused space.
        </p>
        {values.release_pins_of && (
          <p>It also releases the pins of that cluster. If it still runs, its instant restores can lose their data.</p>
        )}
        {backups.length > 0 && (
          <Table
            label="Backups to delete"
            size={10}
            rows={backups}
            columns={[
              { title: 'VM', cell: (it) => it.vm_name || it.vm },
              { title: 'Time', cell: (it) => dateTime(it.at_ms) },
            ]}
          />
        )}
      </Confirm>,
    );
  };
  return (
    <FormDialog wide title={title} action="Preview" onSubmit={preview}>
      <p class="muted">The counts apply to each VM. If all five are empty, no backup is deleted.</p>
      <div class="fields retention">
        {PERIODS.map((period) => (
          <NumberField key={period} label={`Keep ${period}`} placeholder="None" {...keep.bind(period)} />
        ))}
      </div>
      <div class="fields">
        <OneVmPicker label="VM" anyName placeholder="All VMs" {...bind('vm')} />
        <TimeZoneField {...bind('time_zone')} />
      </div>
      <TextField
        label="Release pins of"
        placeholder="No cluster"
        hint="The ID of another cluster that is lost forever."
        {...bind('release_pins_of')}
      />
    </FormDialog>
  );
}
