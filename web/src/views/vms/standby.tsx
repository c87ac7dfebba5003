import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { bytes, mib, quoted, sentence } from '../../format';
import { nameOf } from '../../parts/names';
import { useQuery } from '../../state/query';
import { can } from '../../state/session';
import { Badge, Button, Facts, FormDialog, openDialog, SelectField, useForm } from '../../ui';
import { about, showNotes, unchanged, type Seen } from './requests';

const TONES = { ready: 'ok', starting: 'warn', failed: 'error', blocked: 'error', waiting: 'neutral' } as const;

const milliseconds = (us: number) => `${(us / 1000).toFixed(1)} ms`;

function detail({ state, node, reason, latency_us, bytes_per_s, paused_percent }: Schema<'Standby'>): string {
  if (state !== 'ready') return quoted(reason);
  if (latency_us === 0) return node && `on ${node}`;
  const cost = `adds ${milliseconds(latency_us)}, sends ${bytes(bytes_per_s)}/s`;
  return `${node && `on ${node}, `}${cost}, stops the guest ${paused_percent}% of the time`;
}

export function Standby({ seen }: { seen: Seen }) {
  const { standby, pool } = seen.vm;
  return (
    <>
      <Badge tone={standby ? TONES[standby.state] : 'neutral'}>{sentence(standby?.state ?? 'off')}</Badge>{' '}
      {standby && detail(standby)}{' '}
      {can('vm.edit', pool) && (
        <Button small onClick={() => openDialog(<EditFaultTolerance seen={seen} />)}>
          Fault tolerance…
        </Button>
      )}
    </>
  );
}

function Plan({ plan: { node, why, memory_mib, cost } }: { plan: Schema<'StandbyPlan'> }) {
  const latency = cost?.latency_us ? `About ${milliseconds(cost.latency_us)}` : 'The guest would outrun the link';
  return (
    <Facts
      items={[
        ['Standby', node ? `On ${node}, where it reserves ${mib(memory_mib)}` : `Not possible: ${quoted(why)}`],
        !!cost && ['Dirty rate', `${bytes(cost.bytes_per_s)}/s`],
        !!cost && ['Added latency', latency],
        !!cost?.latency_us && ['Slowdown', `About ${cost.slowdown_percent}%`],
      ]}
    />
  );
}

function EditFaultTolerance({ seen }: { seen: Seen }) {
  const { vm } = seen;
  const { values, bind } = useForm({ fault_tolerance: vm.fault_tolerance || ('off' as const) });
  const load = () => ok(api.GET('/vms/{vm}/standby-plan', about(vm)));
  const plan = useQuery(can('vm.migrate', '') && !!vm.node && load, [vm.id], { live: false }).data;
  const save = () => showNotes(api.PATCH('/vms/{vm}/profile', { ...unchanged(seen), body: values }));
  return (
    <FormDialog title={`Fault tolerance of ${nameOf(vm)}`} action="Save" onSubmit={save}>
      <SelectField
        label="Standby"
        hint="If the VM's host fails, a standby on another node continues the guest without a reboot."
        options={[
          ['off', 'Off'],
          ['slow-down', 'On; slow the guest if it outruns the link'],
          ['drop', 'On; give the standby up if the guest outruns the link'],
        ]}
        {...bind('fault_tolerance')}
      />
      {plan && <Plan plan={plan} />}
    </FormDialog>
  );
}
