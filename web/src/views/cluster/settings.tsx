import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { duration, plural } from '../../format';
import { can } from '../../state/session';
import { toastWarnings } from '../../state/toasts';
import {
  Button,
  Card,
  Checkbox,
  Facts,
  FormDialog,
  ManualLink,
  NumberField,
  openDialog,
  SelectField,
  TextField,
  useForm,
} from '../../ui';
import { changed } from '../vms/requests';

type Values = Schema<'ClusterSettings'>;
type Key = keyof Values;

/** The page of the manual for each group. */
const GROUPS = {
  'Failover reserve': 'explanation/placement#rules',
  'Live migration': 'explanation/migration',
  Placement: 'howto/balance',
  'Nodes that fail repeatedly': 'explanation/placement#rules',
  'Host shutdown': 'howto/shutdown#shut-down-or-reboot-one-host',
  'Checkpoints and images': 'howto/vms#thin-and-full-checkpoints',
};
type Group = keyof typeof GROUPS;

interface Setting {
  group: Group;
  label: string;
  hint: string;
  /** The unit in which a number is entered. */
  unit?: string;
  show?: (value: number) => string;
  /** What 0 means. */
  zero?: string;
  options?: [value: string, label: string][];
}

const seconds = { unit: 'seconds', show: (value: number) => duration(value * 1000) };

const SETTINGS: Record<Key, Setting> = {
  reserve_nodes: {
    group: 'Failover reserve',
    label: 'Nodes in reserve',
    hint: 'A start is refused unless all VMs would still fit after this many nodes have failed.',
    show: (value) => plural(value, 'node'),
    zero: 'None',
  },
  reserve_domain: {
    group: 'Failover reserve',
    label: 'Site or rack in reserve',
    hint: 'The same check for the loss of all nodes with one location.',
    options: [
      ['none', 'None'],
      ['site', 'Any one site'],
      ['rack', 'Any one rack'],
    ],
  },
  migrate_via: {
    group: 'Live migration',
    label: 'Default path',
    hint: "How a guest's memory reaches the other node, unless a migration chooses otherwise.",
    options: [
      ['storage', 'Through shared storage'],
      ['network', 'Over the network'],
    ],
  },
  migration_network: {
    group: 'Live migration',
    label: 'Migration network',
    hint: "A subnet such as 10.1.0.0/24 for migrations over the network, or none for the nodes' own addresses.",
  },
  pre_copy_mib_s: {
    group: 'Live migration',
    label: 'Bandwidth limit',
    hint: 'For copying the memory of guests that run. It is divided among the migrations that a drain runs at a time.',
    unit: 'MiB/s',
    zero: 'No limit',
  },
  balance: {
    group: 'Placement',
    label: 'Balance automatically',
    hint: 'VMs migrate from busy nodes to less busy ones.',
  },
  balance_threshold_percent: {
    group: 'Placement',
    label: 'Tolerated imbalance',
    hint: 'Balancing begins when the loads of two nodes differ by more percentage points than this.',
    unit: '%',
  },
  enforce_rules: {
    group: 'Placement',
    label: 'Migrate VMs that break a hard rule',
    hint: 'Otherwise a running VM stays where it is, and the violation is reported.',
  },
  return_after_drain: {
    group: 'Placement',
    label: 'Return VMs after a drain',
    hint: 'When a node is resumed, its former VMs migrate back.',
  },
  quarantine_exits: {
    group: 'Nodes that fail repeatedly',
    label: 'Quarantine after',
    hint: 'No VM is placed on a node that is quarantined.',
    unit: 'failures',
    show: (value) => plural(value, 'failure'),
    zero: 'Never',
  },
  quarantine_window_s: {
    group: 'Nodes that fail repeatedly',
    label: 'Count failures for',
    hint: 'Older failures do not count.',
    ...seconds,
  },
  quarantine_s: {
    group: 'Nodes that fail repeatedly',
    label: 'Quarantine for',
    hint: 'You can end it earlier on the page of the node.',
    ...seconds,
  },
  host_shutdown: {
    group: 'Host shutdown',
    label: 'Its VMs',
    hint: 'What happens when a host is shut down or rebooted without a drain.',
    options: [
      ['stop', 'Are powered off, and fail over'],
      ['migrate-or-save', 'Migrate, or else are saved'],
      ['migrate-or-shut-down', 'Migrate, or else are shut down'],
    ],
  },
  thin_checkpoints: {
    group: 'Checkpoints and images',
    label: 'Thin checkpoints and instant starts',
    hint: 'A checkpoint stores only what the guest overwrites, and a new VM starts while its image is being copied.',
  },
};

function keysOf(group: Group): Key[] {
  return (Object.keys(SETTINGS) as Key[]).filter((key) => SETTINGS[key].group === group);
}

function shown({ unit, show, zero, options }: Setting, value: Values[Key]): string {
  if (typeof value === 'boolean') return value ? 'On' : 'Off';
  if (typeof value === 'string') return options?.find(([it]) => it === value)?.[1] ?? value;
  if (value === 0 && zero) return zero;
  return show?.(value) ?? `${value} ${unit}`;
}

/** One card for each group. */
export function Settings({ settings }: { settings: Values }) {
  const card = (group: Group) => {
    const actions = (
      <>
        <ManualLink page={GROUPS[group]} about={group} />
        {can('cluster.manage') && (
          <Button
            small
            icon="edit"
            label={`Edit ${group}`}
            onClick={() => openDialog(<Edit group={group} old={settings} />)}
          >
            Edit
          </Button>
        )}
      </>
    );
    return (
      <Card key={group} title={group} actions={actions}>
        <Facts
          wide
          items={keysOf(group).map((key) => [
            SETTINGS[key].label,
            shown(SETTINGS[key], settings[key]),
            SETTINGS[key].hint,
          ])}
        />
      </Card>
    );
  };
  return <div class="columns">{(Object.keys(GROUPS) as Group[]).map(card)}</div>;
}

function Edit({ group, old }: { group: Group; old: Values }) {
  const { values, set } = useForm(old);
  const field = (key: Key) => {
    const { label, hint, unit, zero, options } = SETTINGS[key];
    const value = values[key];
    const props = {
      label: unit ? `${label} (${unit})` : label,
      hint,
      field: key,
      onChange: (next: unknown) => set({ [key]: next }),
    };
    if (typeof value === 'boolean') return <Checkbox {...props} value={value} />;
    if (typeof value === 'number') return <NumberField {...props} placeholder={zero} value={value} />;
    if (options) return <SelectField {...props} options={options} value={value} />;
    return <TextField {...props} value={value} />;
  };
  const save = async () => toastWarnings((await ok(api.PATCH('/cluster', { body: changed(old, values) }))).warnings);
  return (
    <FormDialog title={group} action="Save" onSubmit={save}>
      {keysOf(group).map(field)}
    </FormDialog>
  );
}
