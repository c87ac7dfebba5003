import { useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import type { Schema, Vm } from '../../api/types';
import { duration, plural, sentence } from '../../format';
import { nameOf } from '../../parts/names';
import { Route } from '../../parts/states';
import { useQuery, useSettled } from '../../state/query';
import { hasVersion } from '../../state/session';
import { toast } from '../../state/toasts';
import {
  Checkbox,
  CheckList,
  Confirm,
  FormDialog,
  Loaded,
  Notice,
  NumberField,
  SelectField,
  Table,
  TextField,
  useForm,
} from '../../ui';
import { followTask } from '../shared/actions';

export function Maintain() {
  const nodes = useQuery(() => ok(api.GET('/nodes')), [], { live: false }).data?.nodes.map((it) => it.name) ?? [];
  const { values, bind } = useForm({
    command: '',
    reboot: false,
    nodes: [] as string[],
    resume: false,
    step_timeout_s: 0,
  });
  const { resume, step_timeout_s } = values;
  const command = useSettled(values.command);
  const body = resume ? { resume, step_timeout_s } : { ...values, command };
  const hasWork = resume || values.reboot || command !== '';
  const plan = useQuery(hasWork && (() => ok(api.POST('/cluster/maintenance/plan', { body }))), [body], {
    live: false,
  });
  const isReady = command === values.command && plan.data?.hosts.every((it) => it.obstacles.length === 0);
  return (
    <FormDialog
      wide
      title="Update the hosts"
      action="Begin"
      disabled={!isReady}
      onSubmit={() => followTask(api.POST('/cluster/maintenance', { body }))}
    >
      <p class="muted">One host after the other is drained, updated, and gets its VMs back. The VMs keep running.</p>
      <div class="fields">
        {!resume && (
          <TextField
            label="Command"
            hint="Its name in each host's agent.toml."
            placeholder="None"
            {...bind('command')}
          />
        )}
        <NumberField label="Limit for each step (s)" placeholder="1800" {...bind('step_timeout_s')} />
      </div>
      {!resume && <Checkbox label="Reboot each host" {...bind('reboot')} />}
      {!resume && <CheckList label="Only these hosts" options={nodes} {...bind('nodes')} />}
      <Checkbox label="Continue the update that has failed" {...bind('resume')} />
      {hasWork && <Loaded query={plan}>{(data) => <MaintenancePlan plan={data} />}</Loaded>}
    </FormDialog>
  );
}

function MaintenancePlan({ plan }: { plan: Schema<'MaintenancePlan'> }) {
  return (
    <>
      {plan.warnings.map((it) => (
        <Notice key={it} tone="warn" title={sentence(it)} />
      ))}
      <Table
        label="Plan"
        rows={plan.hosts}
        columns={[
          {
            title: 'Host',
            cell: (it) => [
              it.node,
              it.leader && <small>Leader</small>,
              it.stays_drained && <small>Stays drained</small>,
            ],
          },
          { title: 'VMs', kind: 'number', cell: (it) => it.vms },
          { title: 'Migrations', kind: 'number', cell: (it) => duration(it.migration_ms) },
          { title: 'Longest downtime', kind: 'number', cell: (it) => duration(it.downtime_ms) },
          {
            title: 'Obstacles',
            kind: 'text',
            cell: (it) => it.obstacles.map((text) => <div class="tone-error">{sentence(text)}</div>),
          },
        ]}
      />
    </>
  );
}

export function Balance() {
  const plan = useQuery(() => ok(api.GET('/cluster/balance')), [], { live: false });
  const run = async () =>
    toast(`Began ${plural((await ok(api.POST('/cluster/balance', { body: {} }))).moves.length, 'migration')}`);
  return (
    <FormDialog
      wide
      title="Balance the load"
      action="Migrate"
      disabled={!plan.data?.moves.length || !!plan.data.obstacle}
      onSubmit={run}
    >
      <Loaded query={plan}>
        {({ nodes, moves, obstacle, balanced }) => (
          <>
            {obstacle && <Notice tone="warn" title={sentence(obstacle)} />}
            <Table
              label="Load"
              rows={nodes}
              columns={[
                { title: 'Node', cell: (it) => it.node },
                { title: 'CPU', cell: (it) => <Route from={`${it.cpu_percent} %`} to={`${it.cpu_percent_after} %`} /> },
                {
                  title: 'Memory',
                  cell: (it) => <Route from={`${it.memory_percent} %`} to={`${it.memory_percent_after} %`} />,
                },
                { title: 'Left out', kind: 'text', cell: (it) => sentence(it.excluded) },
              ]}
            />
            <Table
              label="Migrations"
              rows={moves}
              empty={<Notice title={balanced ? 'No migration is needed' : 'No migration would help'} />}
              columns={[
                { title: 'VM', cell: (it) => it.vm },
                { title: 'Nodes', cell: (it) => <Route from={it.source} to={it.destination} /> },
                { title: 'Reason', kind: 'text', cell: (it) => sentence(it.reason) },
              ]}
            />
          </>
        )}
      </Loaded>
    </FormDialog>
  );
}

export function SuspendFailover({ vm }: { vm?: Vm }) {
  const [minutes, setMinutes] = useState(60);
  const run = () => api.POST('/cluster/ha/off', { body: { vm: vm?.id, duration_s: minutes * 60 } });
  return (
    <Confirm title={`Turn HA off for ${vm ? nameOf(vm) : 'the cluster'}`} action="Turn off" onSubmit={run}>
      <p>
        If a node fails in this time, {vm ? 'this VM stays' : 'its VMs stay'} down. HA then comes back on by itself.
      </p>
      <NumberField
        label="Minutes"
        required
        min={1}
        max={1440}
        field="duration_s"
        value={minutes}
        onChange={setMinutes}
      />
    </Confirm>
  );
}

export function ShutDown() {
  const [mode, setMode] = useState<'save' | 'shutdown'>('save');
  const [autoStart, setAutoStart] = useState(false);
  return (
    <Confirm
      title="Shut the cluster down"
      action="Shut down"
      typed="all VMs"
      onSubmit={() => followTask(api.POST('/cluster/shutdown', { body: { mode, auto_start: autoStart } }))}
    >
      <p>
        All VMs stop, and stay stopped until you start the cluster. When the task is done, you can power the hosts off.
      </p>
      <SelectField
        label="The VMs are"
        options={[
          ['save', 'Saved with their memory'],
          ['shutdown', 'Shut down'],
        ]}
        field="mode"
        value={mode}
        onChange={setMode}
      />
      {hasVersion(4) && (
        <Checkbox
          label="Start the cluster when the hosts have rebooted"
          field="auto_start"
          value={autoStart}
          onChange={setAutoStart}
        />
      )}
    </Confirm>
  );
}
