import { useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import type { Schema, Vm } from '../../api/types';
import { bytes, duration, plural, quoted, sentence } from '../../format';
import { Route } from '../../parts/states';
import { useQuery } from '../../state/query';
import { can } from '../../state/session';
import { Facts, FormDialog, Loaded, Loading, Notice, SelectField, Stat, Table } from '../../ui';
import { forEach } from './bulk';
import { about, subject } from './requests';

type Plan = Schema<'MigrationPlan'>;

/** A plan measures its guest, so a larger selection gets plans only for its first VMs. */
const PLANS_MAX = 20;

export function Migrate({ vms }: { vms: Vm[] }) {
  const [node, setNode] = useState('');
  const [via, setVia] = useState<'' | 'storage' | 'network'>('');
  const nodes = useQuery(can('cluster.view') && (() => ok(api.GET('/nodes'))), [], { live: false }).data?.nodes ?? [];
  const targets = nodes.filter(({ name, phase }) => phase === 'online' && vms.some((vm) => vm.node !== name));
  const moving = vms.filter((vm) => vm.node !== node);
  const plan = (vm: Vm) =>
    ok(api.GET('/vms/{vm}/migration-plan', { params: { ...about(vm).params, query: { node, via } } }));
  const plans = useQuery(() => Promise.all(moving.slice(0, PLANS_MAX).map(plan)), [node, via], { live: false });
  const possible = plans.data
    ? moving.filter((_, index) => index >= PLANS_MAX || plans.data?.[index]?.destination)
    : [];
  // One VM goes where its plan says. Each plan assumes that only its VM moves, so several are placed again.
  const to = vms.length === 1 ? plans.data?.[0]?.destination : node;
  const run = (vm: Vm) => ok(api.POST('/vms/{vm}/migrate', { ...about(vm), body: { node: to, via } }));
  return (
    <FormDialog
      wide
      title={`Migrate ${subject(vms)}`}
      action="Migrate"
      disabled={possible.length === 0}
      onSubmit={() => forEach({ action: 'Migrate', vms: possible, run })}
    >
      <SelectField
        label="Destination"
        options={[['', 'The best node'], ...targets.map((it) => it.name)]}
        field="node"
        value={node}
        onChange={setNode}
      />
      <SelectField
        label="Path"
        options={[
          ['', 'The cluster’s default'],
          ['storage', 'Through shared storage'],
          ['network', 'Over the network'],
        ]}
        field="via"
        value={via}
        onChange={setVia}
      />
      {plans.loading ? (
        <Loading text="Measuring how fast the guest changes its memory…" />
      ) : (
        <Loaded query={plans}>
          {(all) => (all.length === 1 && all[0] ? <OnePlan plan={all[0]} /> : <Plans plans={all} />)}
        </Loaded>
      )}
      {moving.length > PLANS_MAX && (
        <p class="muted">{plural(moving.length - PLANS_MAX, 'more VM')} will migrate without a prediction.</p>
      )}
    </FormDialog>
  );
}

function OnePlan({ plan: { source, destination, why, refusals, effort } }: { plan: Plan }) {
  const dirtying = effort?.sampled ?? effort?.dirtying;
  return (
    <>
      {refusals.map((refusal) => (
        <Notice key={refusal} tone={destination ? 'warn' : 'error'} title={sentence(refusal)} />
      ))}
      {destination && effort && (
        <>
          <div class="stats">
            <Stat label="Nodes" value={<Route from={source} to={destination} />} />
            <Stat label="Predicted downtime" value={duration(effort.outage_us / 1000)} />
            <Stat label="Predicted duration" value={duration(effort.duration_ms)} />
          </div>
          {!effort.converges && (
            <Notice tone="warn" title="The guest changes its memory faster than it can be copied">
              Its rule for that case decides whether it is throttled, pauses for longer, or stays.
            </Notice>
          )}
          <Facts
            items={[
              ['Why there', quoted(why)],
              effort.rounds > 0 && ['Pre-copy', `${bytes(effort.bytes)} in ${plural(effort.rounds, 'round')}`],
              [
                'Bandwidth',
                `${bytes(effort.bandwidth_bytes_per_s)}/s, ${effort.bandwidth_assumed ? 'assumed' : 'measured'}`,
              ],
              ['Dirty rate', dirtying ? `${bytes(dirtying.bytes_per_s)}/s` : 'Not known'],
              effort.slowed_percent > 0 && ['vCPUs throttled', `${effort.slowed_percent} % of the time`],
            ]}
          />
        </>
      )}
    </>
  );
}

function Plans({ plans }: { plans: Plan[] }) {
  return (
    <>
      <p class="muted">Each prediction assumes that only its VM moves. A VM without a destination stays.</p>
      <Table
        label="Migration plans"
        rows={plans}
        columns={[
          { title: 'VM', cell: (it) => <span class="strong">{it.vm}</span> },
          { title: 'Nodes', cell: (it) => <Route from={it.source} to={it.destination} /> },
          {
            title: 'Downtime',
            kind: 'number',
            cell: (it) => it.destination && it.effort && duration(it.effort.outage_us / 1000),
          },
          { title: 'Obstacles', kind: 'text', cell: (it) => quoted(it.refusals.join('; ')) },
        ]}
      />
    </>
  );
}
