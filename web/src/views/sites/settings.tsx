import { useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { MIB } from '../../format';
import { useQuery } from '../../state/query';
import { navigate } from '../../state/router';
import { Checkbox, Confirm, FormDialog, Group, NumberField, SelectField, useForm } from '../../ui';
import { NameField } from '../shared/fields';
import { VmPicker } from '../shared/vm-picker';

export type Replication = Schema<'Replication'>;

function useSettings(old?: Schema<'ReplicationSettings'> | null) {
  const { values, bind } = useForm({
    rpoS: (old?.rpo_ms ?? 5000) / 1000,
    mibPerS: (old?.bytes_per_s ?? 0) / MIB,
    journalMin: (old?.journal_s ?? 3600) / 60,
    freezeMin: (old?.freeze_interval_s ?? 0) / 60,
    requireBackups: old?.require_backups ?? true,
  });
  const fields = (
    <>
      <Group title="Recovery points">
        <div class="fields">
          <NumberField
            label="RPO target (seconds)"
            required
            min={2}
            max={86_400}
            step="any"
            hint="The most that a failover should lose."
            {...bind('rpoS')}
            field="rpo_ms"
          />
          <NumberField
            label="Journal (minutes)"
            required
            step="any"
            hint="How far back you can recover."
            {...bind('journalMin')}
            field="journal_s"
          />
        </div>
        <NumberField
          label="Freeze guests every (minutes)"
          step="any"
          placeholder="Never"
          hint="The guest agent freezes the file systems, for an application-consistent point."
          {...bind('freezeMin')}
          field="freeze_interval_s"
        />
      </Group>
      <Group title="Limits and checks">
        <NumberField
          label="Bandwidth limit (MiB/s)"
          hint="For this replication. Too little makes it miss its RPO."
          step="any"
          placeholder="No limit"
          {...bind('mibPerS')}
          field="bytes_per_s"
        />
        <Checkbox
          label="Require backups at both sites"
          hint="A VM that is in a backup policy at one site is not ready until it is in one at the other."
          {...bind('requireBackups')}
          field="require_backups"
        />
      </Group>
    </>
  );
  const settings = {
    rpo_ms: Math.round(values.rpoS * 1000),
    bytes_per_s: Math.round(values.mibPerS * MIB),
    journal_s: Math.round(values.journalMin * 60),
    freeze_interval_s: Math.round(values.freezeMin * 60),
    require_backups: values.requireBackups,
  };
  return { fields, settings };
}

export function EnableReplication({ sites }: { sites: string[] }) {
  const { values, bind } = useForm({ vms: [] as string[], group: '', site: sites[0] ?? '' });
  const { fields, settings } = useSettings();
  const { vms } = values;
  const body = { vms, site: values.site, group: vms.length > 1 ? values.group : '', settings };
  return (
    <FormDialog title="Replicate VMs" action="Replicate" onSubmit={() => api.POST('/replications', { body })}>
      <VmPicker
        label="VMs"
        required
        max={32}
        hint="Up to 32. Several VMs form a group that always recovers to one instant."
        {...bind('vms')}
      />
      {vms.length > 1 && <NameField label="Name of the group" {...bind('group')} />}
      <SelectField label="To site" options={sites} {...bind('site')} />
      {fields}
    </FormDialog>
  );
}

export function AddVms({ replication: { name, site } }: { replication: Replication }) {
  const { values, bind } = useForm({ vms: [] as string[] });
  const body = { vms: values.vms, site, group: name };
  return (
    <FormDialog title={`Add VMs to ${name}`} action="Add" onSubmit={() => api.POST('/replications', { body })}>
      <p>Only the new VMs are copied. The group gets no new recovery point until that is complete.</p>
      <VmPicker label="VMs" required {...bind('vms')} />
    </FormDialog>
  );
}

export function EditReplication({ replication }: { replication: Replication }) {
  const { fields, settings } = useSettings(replication.settings);
  const [witness, setWitness] = useState(replication.witness);
  const sites =
    useQuery(() => ok(api.GET('/sites')))
      .data?.sites.map((it) => it.name)
      .filter((it) => it !== replication.site) ?? [];
  const body = { settings, witness: witness === replication.witness ? undefined : witness };
  const save = () => api.PATCH('/replications/{name}', { params: { path: { name: replication.id } }, body });
  return (
    <FormDialog title={`Edit the replication of ${replication.name}`} action="Save" onSubmit={save}>
      {fields}
      {sites.length > 0 && (
        <SelectField
          label="Witness"
          hint="With a third site as its witness, failover is automatic."
          options={[['', 'None'], ...sites]}
          field="witness"
          value={witness}
          onChange={setWitness}
        />
      )}
    </FormDialog>
  );
}

export function DisableReplication({ replication }: { replication: Replication }) {
  const { name, site, role } = replication;
  const [force, setForce] = useState(false);
  const disable = () =>
    api
      .DELETE('/replications/{name}', { params: { path: { name: replication.id }, query: { force } } })
      .then(() => navigate('/sites'));
  return (
    <Confirm title={`Disable the replication of ${name}?`} action="Disable" typed={name} onSubmit={disable}>
      <p>
        The replica {role === 'owner' ? `at ${site}` : 'at this site'} and its recovery points are deleted, so {name}{' '}
        can no longer fail over. The VMs keep running. A VM that has checkpoints at the replica's site stays there too,
        stopped.
      </p>
      <Checkbox
        label={`Remove this site's part without ${site}`}
        hint={`Needed if ${site} does not answer, or owns the VMs.`}
        field="force"
        value={force}
        onChange={setForce}
      />
    </Confirm>
  );
}
