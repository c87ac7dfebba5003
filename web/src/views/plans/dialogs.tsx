import { useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { useQuery } from '../../state/query';
import { path } from '../../state/router';
import { Button, Card, Checkbox, Confirm, FormDialog, NumberField, TextArea, TextField, useForm } from '../../ui';
import { formatPairs, NameField, parsePairs } from '../shared/fields';
import { SchedulePicker, TimeZoneField } from '../shared/pickers';
import { VmPicker } from '../shared/vm-picker';
import { GateField, KeepField, Preview, recover, useDryRun } from './run-parts';

export type Plan = Schema<'RecoveryPlan'>;

export const MODES = {
  test: {
    action: 'Test',
    effect:
      'Copies of the VMs start on an isolated network, tier by tier. The real VMs and their replication are not affected.',
  },
  switchover: {
    action: 'Switch over',
    effect:
      'The VMs move to this site tier by tier, with a short downtime and without loss. Their replication reverses.',
  },
  failover: {
    action: 'Fail over',
    effect:
      'The VMs start here from their recovery points, and lack whatever they wrote afterwards. If the other site is only cut off, they run at both sites until it learns of this.',
  },
};

export function RunPlan({ name, mode }: { name: string; mode: keyof typeof MODES }) {
  const { values, bind } = useForm({ cold: false, frozen: false, force: false, at: '', keep: '0' });
  const { action, effect } = MODES[mode];
  const route = path`/recovery-plans/${name}/run`;
  const body = {
    mode,
    cold: values.cold,
    frozen: values.frozen,
    force: values.force,
    at_ms: Math.max(0, Date.parse(values.at) || 0),
    keep_s: Number(values.keep),
  };
  const preview = useDryRun(route, body);
  return (
    <Confirm
      wide
      title={`${action} with plan ${name}?`}
      action={action}
      danger={mode === 'failover'}
      typed={mode === 'failover' ? name : undefined}
      disabled={!preview.passed}
      onSubmit={() => recover(`${action}: plan ${name}`, route, body)}
    >
      <p>{effect}</p>
      <Preview query={preview.query} />
      {mode === 'switchover' ? (
        <Checkbox
          label="Shut the guests down first"
          hint="Needed if the CPUs differ, or if addresses must change."
          {...bind('cold')}
        />
      ) : (
        <>
          <div class="fields">
            <TextField
              label="Recover to"
              type="datetime-local"
              hint="Empty for the newest points"
              {...bind('at')}
              field="at_ms"
            />
            {mode === 'test' && <KeepField {...bind('keep')} field="keep_s" />}
          </div>
          <Checkbox label="Use only points for which the guests were frozen" {...bind('frozen')} />
          {mode === 'failover' && <Checkbox label="Fail over even if the VMs would not start" {...bind('force')} />}
        </>
      )}
    </Confirm>
  );
}

interface Tier {
  id: number;
  name: string;
  vms: string[];
  gate: string;
  gate_timeout_s: number;
}

let lastTier = 0;

function draft(tier?: Schema<'RecoveryTier'>): Tier {
  return { id: ++lastTier, name: '', gate: '', gate_timeout_s: 0, ...tier, vms: tier?.vms ?? [] };
}

export function EditPlan({ plan, others }: { plan?: Plan; others: string[] }) {
  const { values, bind } = useForm({
    name: plan?.name ?? '',
    networks: formatPairs(plan?.networks ?? {}),
    addresses: formatPairs(plan?.addresses ?? {}),
    drill_schedule: plan?.drill_schedule ?? '',
    time_zone: plan?.time_zone ?? '',
  });
  const [tiers, setTiers] = useState(() => plan?.tiers.map(draft) ?? [draft()]);
  // An error gives the position that a tier had in the request. The user may have moved the tier since.
  const [sent, setSent] = useState<number[]>([]);
  const replicas = useQuery(() => ok(api.GET('/replications')), [], { live: false }).data?.replications.filter(
    (it) => it.role === 'replica',
  );
  const planned = new Set(tiers.flatMap((it) => it.vms));
  const left = replicas?.flatMap((it) => it.vms).filter((vm) => !planned.has(vm)) ?? [];
  const { name, ...rest } = values;
  const taken = others.includes(name);
  const save = () => {
    setSent(tiers.map((it) => it.id));
    return api.PUT('/recovery-plans/{name}', {
      params: { path: { name } },
      body: {
        ...rest,
        networks: parsePairs(rest.networks),
        addresses: parsePairs(rest.addresses),
        tiers: tiers.map(({ name, vms, gate, gate_timeout_s }) => ({ name, vms, gate, gate_timeout_s })),
      },
    });
  };
  return (
    <FormDialog
      wide
      title={plan ? `Edit plan ${name}` : 'Create a recovery plan'}
      action="Save"
      disabled={taken}
      onSubmit={save}
    >
      <NameField fixed={!!plan} taken={taken} {...bind('name')} field=".name" />
      {tiers.map((tier, index) => (
        <TierFields
          key={tier.id}
          tier={tier}
          field={`tiers.${sent.indexOf(tier.id)}`}
          index={index}
          tiers={tiers}
          setTiers={setTiers}
          left={left}
        />
      ))}
      <div class="row">
        <Button small icon="plus" onClick={() => setTiers([...tiers, draft()])}>
          Add tier
        </Button>
        {left.length > 0 && (
          <span class="muted">
            Replicas that are in no tier: {left.slice(0, 20).join(', ')}
            {left.length > 20 && '…'}
          </span>
        )}
      </div>
      <div class="fields">
        <TextArea label="Network mapping" rows={2} hint="THEIRS=OURS, one on each line" {...bind('networks')} />
        <TextArea label="New addresses" rows={2} hint="VM=ADDRESS, one on each line" {...bind('addresses')} />
      </div>
      <SchedulePicker label="Test automatically" {...bind('drill_schedule')} />
      {values.drill_schedule && <TimeZoneField {...bind('time_zone')} />}
    </FormDialog>
  );
}

function TierFields({
  tier,
  field,
  index,
  tiers,
  setTiers,
  left,
}: {
  /** The replicas that are in no tier. */
  left: string[];
  tier: Tier;
  /** Its path in the request. */
  field: string;
  index: number;
  tiers: Tier[];
  setTiers: (tiers: Tier[]) => void;
}) {
  const bind = <Key extends keyof Tier>(key: Key) => ({
    field: `${field}.${key}`,
    value: tier[key],
    onChange: (value: Tier[Key]) => setTiers(tiers.with(index, { ...tier, [key]: value })),
  });
  const without = tiers.toSpliced(index, 1);
  const title = `Tier ${index + 1}`;
  const actions = (
    <>
      <Button
        small
        kind="quiet"
        icon="up"
        label={`Start ${title.toLowerCase()} earlier`}
        disabled={index === 0}
        onClick={() => setTiers(without.toSpliced(index - 1, 0, tier))}
      />
      <Button
        small
        kind="quiet"
        icon="trash"
        label={`Remove ${title.toLowerCase()}`}
        disabled={tiers.length === 1}
        onClick={() => setTiers(without)}
      />
    </>
  );
  return (
    <Card title={title} actions={actions}>
      <div class="fields">
        <TextField label="Name of the tier" placeholder={String(index + 1)} {...bind('name')} />
        <GateField {...bind('gate')} />
        <NumberField label="Timeout (seconds)" placeholder="300" {...bind('gate_timeout_s')} />
      </div>
      <VmPicker label="VMs" required anyName among={left} hint="They start together." {...bind('vms')} />
    </Card>
  );
}
