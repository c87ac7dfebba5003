import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { can } from '../../state/session';
import { toastWarnings } from '../../state/toasts';
import { Card, Checkbox, Facts, FormDialog, NumberField, SelectField, TextField, useForm } from '../../ui';
import { Buttons, dialogItem } from '../shared/actions';
import { changed } from '../vms/requests';

type Values = Schema<'ClusterSettings'>;

const SETTINGS: Record<keyof Values, { label: string; hint?: string; options?: string[] }> = {
  reserve_nodes: { label: 'Nodes in reserve', hint: 'A start is refused unless this many nodes could still fail.' },
  reserve_domain: { label: 'Site or rack in reserve', options: ['none', 'site', 'rack'] },
  host_shutdown: { label: "At a host's shutdown", options: ['stop', 'migrate-or-save', 'migrate-or-shut-down'] },
  migrate_via: { label: 'Migrate through', options: ['storage', 'network'] },
  migration_network: { label: 'Migration network', hint: "A subnet, or none for the nodes' own addresses." },
  pre_copy_mib_s: { label: 'Migration limit (MiB/s)', hint: '0 for no limit.' },
  return_after_drain: { label: 'Return VMs after a drain' },
  enforce_rules: { label: 'Migrate VMs that break a hard rule' },
  balance: { label: 'Balance automatically' },
  balance_threshold_percent: { label: 'Tolerated imbalance (%)' },
  thin_checkpoints: { label: 'Thin checkpoints, and instant starts from images' },
  quarantine_exits: { label: 'Failures that quarantine a node', hint: '0 for never.' },
  quarantine_window_s: { label: 'Count failures for (s)' },
  quarantine_s: { label: 'Quarantine for (s)' },
};
const KEYS = Object.keys(SETTINGS) as (keyof Values)[];

export function Settings({ settings }: { settings: Values }) {
  const shown = (value: Values[keyof Values]) => (typeof value === 'boolean' ? (value ? 'Yes' : 'No') : value);
  const edit = can('cluster.manage') && dialogItem('Edit settings', 'edit', <Edit old={settings} />);
  return (
    <Card title="Settings" actions={<Buttons small items={[edit]} />}>
      <Facts wide items={KEYS.map((key) => [SETTINGS[key].label, shown(settings[key])])} />
    </Card>
  );
}

function Edit({ old }: { old: Values }) {
  const { values, set } = useForm(old);
  const field = (key: keyof Values) => {
    const [{ options, ...text }, value] = [SETTINGS[key], values[key]];
    const props = { ...text, onChange: (next: unknown) => set({ [key]: next }) };
    if (typeof value === 'boolean') return <Checkbox {...props} value={value} />;
    if (typeof value === 'number') return <NumberField {...props} value={value} />;
    return options ? (
      <SelectField {...props} options={options} value={value} />
    ) : (
      <TextField {...props} value={value} />
    );
  };
  return (
    <FormDialog
      title="Cluster settings"
      action="Save"
      onSubmit={async () => toastWarnings((await ok(api.PATCH('/cluster', { body: changed(old, values) }))).warnings)}
    >
      {KEYS.map(field)}
    </FormDialog>
  );
}
