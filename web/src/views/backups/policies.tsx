import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { count, lines, MIB, plural, sentence } from '../../format';
import { useQuery } from '../../state/query';
import { can, hasVersion } from '../../state/session';
import { act } from '../../state/toasts';
import {
  Badge,
  Card,
  Checkbox,
  CheckList,
  Empty,
  FormDialog,
  Loaded,
  NumberField,
  SelectField,
  Table,
  TextArea,
  Time,
  useForm,
} from '../../ui';
import { AddButton, confirmItem, dialogItem, rowMenu } from '../shared/actions';
import { NameField, usePools } from '../shared/fields';
import { Links, vmLink } from '../shared/lists';
import { describeSchedule, SchedulePicker, TimeZoneField } from '../shared/pickers';
import { VmPicker } from '../shared/vm-picker';
import { RepositoryField, type SectionProps } from './actions';
import './policies.css';

type Policy = Schema<'BackupPolicy'>;

const NAMED_VMS_MAX = 256;
const KEPT_MAX = 100_000;
const COVERS = [
  ['all', 'All VMs, including later ones'],
  ['some', 'The VMs chosen below'],
] as const;

export const PERIODS = ['last', 'hourly', 'daily', 'weekly', 'monthly'] as const;

function retention({ keep }: Policy): string {
  const kept = PERIODS.flatMap((period) =>
    keep?.[period] ? `${keep[period]} ${period === 'last' ? 'newest' : period}` : [],
  );
  return kept.join(', ') || 'All';
}

function coverage({ all_vms, pools, covered }: Policy) {
  if (all_vms) return `All VMs (${count(covered.length)})`;
  return (
    <>
      <Links names={covered} href={vmLink} max={3} />
      {pools.length > 0 && <small>{`${pools.length > 1 ? 'Pools' : 'Pool'} ${pools.join(', ')}`}</small>}
    </>
  );
}

export function Policies({ repositories }: SectionProps) {
  const query = useQuery(() => ok(api.GET('/backup-policies')));
  const add = (
    <AddButton small allowed={can('backup.manage')} dialog={<EditPolicy repositories={repositories} />}>
      Add policy
    </AddButton>
  );
  const actions = (policy: Policy) =>
    !can('backup.manage')
      ? []
      : [
          {
            label: 'Run now',
            icon: 'play' as const,
            onSelect: () =>
              act(
                () => api.POST('/backup-policies/{name}/run', { params: { path: { name: policy.name } }, body: {} }),
                'The run has begun',
              ),
          },
          dialogItem('Edit', 'edit', <EditPolicy repositories={repositories} policy={policy} />),
          confirmItem({
            action: 'Delete',
            subject: `policy ${policy.name}`,
            consequence: `It stops backing up ${plural(policy.covered.length, 'VM')}. The backups that it has taken stay, and are no longer pruned.`,
            run: () => api.DELETE('/backup-policies/{name}', { params: { path: { name: policy.name } } }),
          }),
        ];
  return (
    <Card title="Policies" actions={add}>
      <Loaded query={query}>
        {({ policies }) => (
          <Table
            label="Policies"
            rows={policies}
            rowKey={(it) => it.name}
            empty={
              <Empty icon="clock" title="No policies">
                A policy backs up all VMs or some of them on a schedule, and deletes old backups.
              </Empty>
            }
            columns={[
              { title: 'Name', cell: (it) => <span class="strong">{it.name}</span> },
              {
                title: 'Last run',
                kind: 'text',
                cell: (it) => <Run running={it.running} ms={it.last_run_ms} error={it.last_error} />,
              },
              {
                title: 'Schedule',
                cell: (it) => (
                  <>
                    {describeSchedule(it.schedule)}
                    <small>
                      Next <Time ms={it.next_run_ms} />
                    </small>
                  </>
                ),
              },
              { title: 'Covers', kind: 'text', cell: coverage },
              { title: 'Keeps', kind: 'text', cell: retention },
              {
                title: 'Repository',
                cell: (it) => (
                  <>
                    {it.repository}
                    {it.copy_to && <small>Copied to {it.copy_to}</small>}
                  </>
                ),
              },
              {
                title: 'Checks',
                kind: 'text',
                cell: (it) => (
                  <>
                    <div>
                      Verified <Run running={it.verifying} ms={it.last_verify_ms} error={it.last_verify_error} />
                    </div>
                    {it.test_schedule && (
                      <div>
                        Tested <Run running={it.testing} ms={it.last_test_ms} error={it.last_test_error} />
                      </div>
                    )}
                  </>
                ),
              },
              rowMenu((it: Policy) => it.name, actions),
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

function Run({ running, ms, error }: { running: boolean; ms: number; error: string }) {
  if (running) return <Badge tone="busy">Running</Badge>;
  if (!ms) return <Time ms={0} />;
  return (
    <>
      <Badge tone={error ? 'error' : 'ok'}>
        {error && 'Failed '}
        <Time ms={ms} />
      </Badge>
      {error && <small>{sentence(error)}</small>}
    </>
  );
}

export function EditPolicy({ repositories, policy }: SectionProps & { policy?: Policy }) {
  const { values, bind } = useForm({
    name: policy?.name ?? '',
    repository: policy?.repository ?? repositories[0]?.name ?? '',
    covers: (policy?.all_vms ?? hasVersion(4)) ? 'all' : 'some',
    vms: policy?.vms ?? [],
    pools: policy?.pools ?? [],
    tags: policy?.tags.join('\n') ?? '',
    schedule: policy?.schedule ?? '30 2 * * *',
    time_zone: policy?.time_zone ?? Intl.DateTimeFormat().resolvedOptions().timeZone,
    verify_schedule: policy?.verify_schedule ?? '@weekly',
    copy_to: policy?.copy_to ?? '',
    test_schedule: policy?.test_schedule ?? '',
    test_wait_s: policy?.test_wait_s ?? 0,
    together: policy?.together ?? false,
    no_freeze: policy?.no_freeze ?? false,
    mibPerS: (policy?.bytes_per_s ?? 0) / MIB,
  });
  const all = { last: 0, hourly: 0, daily: 0, weekly: 0, monthly: 0 };
  const keep = useForm({ ...all, ...(policy ? policy.keep : { daily: 7, weekly: 4 }) });
  const copies = useForm({ ...all, ...policy?.copy_keep });
  const taken = useQuery(!policy && (() => ok(api.GET('/backup-policies')))).data?.policies.some(
    (it) => it.name === values.name,
  );
  const pools = usePools().map((it) => it.name);
  const { name, mibPerS, covers, ...rest } = values;
  const body = {
    ...rest,
    ...(covers === 'all' ? { all_vms: true, vms: [], tags: [], pools: [] } : { tags: lines(rest.tags) }),
    keep: keep.values,
    copy_keep: rest.copy_to ? copies.values : all,
    bytes_per_s: Math.round(mibPerS * MIB),
  };
  return (
    <FormDialog
      wide
      title={policy ? `Edit policy ${name}` : 'Add a policy'}
      action="Save"
      disabled={taken}
      onSubmit={() => api.PUT('/backup-policies/{name}', { params: { path: { name } }, body })}
    >
      <div class="fields">
        <NameField fixed={!!policy} taken={taken} {...bind('name')} />
        <RepositoryField repositories={repositories} {...bind('repository')} />
      </div>
      {hasVersion(4) && <SelectField label="Covers" options={COVERS} {...bind('covers')} field="all_vms" />}
      {covers === 'some' && (
        <>
          <div class="fields">
            <VmPicker label="VMs" max={NAMED_VMS_MAX} {...bind('vms')} />
            <TextArea
              label="And VMs with any of these tags"
              rows={2}
              hint="KEY or KEY=VALUE, one on each line"
              {...bind('tags')}
            />
          </div>
          {hasVersion(4) && pools.length > 0 && (
            <CheckList label="And the VMs of these pools" options={pools} {...bind('pools')} />
          )}
        </>
      )}
      <SchedulePicker label="Schedule" required {...bind('schedule')} />
      <TimeZoneField {...bind('time_zone')} />
      <div class="fields retention">
        {PERIODS.map((period) => (
          <NumberField
            key={period}
            label={`Keep ${period}`}
            max={KEPT_MAX}
            placeholder="None"
            {...keep.bind(period)}
            field="keep"
          />
        ))}
      </div>
      <p class="muted">
        After each run, this policy's other backups are deleted permanently. If all five are empty, every backup is
        kept.
      </p>
      <SelectField
        label="Copy each backup to"
        options={[
          ['', 'No second copy'],
          ...repositories.map((it) => it.name).filter((it) => it !== values.repository),
        ]}
        {...bind('copy_to')}
      />
      {values.copy_to && (
        <div class="fields retention">
          {PERIODS.map((period) => (
            <NumberField
              key={period}
              label={`Copies: ${period}`}
              max={KEPT_MAX}
              placeholder="None"
              {...copies.bind(period)}
              field="copy_keep"
            />
          ))}
        </div>
      )}
      <div class="fields">
        <SchedulePicker label="Test restores" {...bind('test_schedule')} />
        <NumberField label="Wait for the guest agent (s)" placeholder="600" {...bind('test_wait_s')} />
      </div>
      <div class="fields">
        <SchedulePicker label="Verify the repository" {...bind('verify_schedule')} />
        <NumberField
          label="Bandwidth limit (MiB/s)"
          step="any"
          placeholder="No limit"
          {...bind('mibPerS')}
          field="bytes_per_s"
        />
      </div>
      <Checkbox label="Back up all its VMs at one instant" {...bind('together')} />
      <Checkbox label="Do not freeze the guests' file systems" {...bind('no_freeze')} />
    </FormDialog>
  );
}
