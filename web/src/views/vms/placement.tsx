import { api, ok } from '../../api/client';
import type { Node, Schema, Vm } from '../../api/types';
import { duration, mib, quoted, sentence, words } from '../../format';
import { nameOf } from '../../parts/names';
import { NodeLink } from '../../parts/states';
import { useQuery } from '../../state/query';
import { can } from '../../state/session';
import {
  Badge,
  Button,
  Card,
  CheckList,
  Facts,
  FormDialog,
  Group,
  Loaded,
  NumberField,
  openDialog,
  SelectField,
  Table,
  TextField,
  Time,
  useForm,
} from '../../ui';
import { VmPicker } from '../shared/vm-picker';
import { about, changed, showNotes, unchanged, type Seen } from './requests';

const RESTARTS = [
  ['restart', 'Restart it'],
  ['never', 'Leave it stopped'],
] as const;
const PRE_COPY = [
  ['finish', 'Accept a longer downtime'],
  ['slow-down', 'Throttle its vCPUs'],
  ['give-up', 'Give up the migration'],
  ['never', 'Never pre-copy'],
] as const;
const DOWNTIME_DEFAULT_MS = 50;
const HINTS = {
  priority: 'Higher numbers restart first.',
  limit: 'After this many automatic restarts, it stays off until you start it.',
  startAfter: 'VMs that must be running first.',
  failback: 'When it migrates back to a preferred node: never, immediately, or in UTC hours such as 22-6.',
  downtime: 'How long a live migration should pause the guest at most.',
  preCopy: 'For a guest that changes its memory faster than it can be copied.',
};
const ARBITERS = {
  storage: 'If its node loses the controllers, it keeps running while it holds its lock on the storage.',
  lease: 'If its node loses the controllers, it pauses when the lease expires.',
};

export function useExplanation(vm: Vm) {
  return useQuery(can('cluster.view') && (() => ok(api.GET('/vms/{vm}/explanation', about(vm)))), [vm.id]);
}

export function Placement({ seen }: { seen: Seen }) {
  const explanation = useExplanation(seen.vm);
  if (!can('cluster.view')) return <Rules seen={seen} />;
  return (
    <div class="columns">
      <Card title={seen.vm.node ? `Why it is on ${seen.vm.node}` : 'Where it would start'}>
        <Loaded query={explanation}>{(data) => <Why explanation={data} />}</Loaded>
      </Card>
      <Rules seen={seen} />
    </div>
  );
}

function Why({ explanation: { node, placed, next, nodes } }: { explanation: Schema<'VmExplanation'> }) {
  const verdict = (it: Schema<'NodeVerdict'>) => {
    if (it.node === node)
      return (
        <Badge tone="info" icon="vm">
          Runs here
        </Badge>
      );
    return it.could_take_it ? <Badge tone="ok">Eligible</Badge> : <Badge>Not eligible</Badge>;
  };
  return (
    <>
      <Facts
        items={[
          !!placed && ['Reason', sentence(placed.why)],
          !!placed && [
            'Decided',
            <>
              <Time ms={placed.at_ms} />, in <a href={`/tasks/${placed.task}`}>task {placed.task}</a> ({placed.kind}, by{' '}
              {placed.requested_by})
            </>,
          ],
          ['Next node', sentence(next)],
        ]}
      />
      <Table
        label="Eligible nodes"
        rows={nodes}
        columns={[
          { title: 'Node', cell: (it) => <NodeLink name={it.node} /> },
          { title: 'Verdict', cell: verdict },
          {
            title: 'Details',
            kind: 'text',
            cell: (it) =>
              it.could_take_it ? `${mib(it.memory_free_mib)} and ${it.vcpus_free} vCPUs free` : quoted(it.reason),
          },
        ]}
      />
    </>
  );
}

/** A VM's rules as the form holds them. Nodes are IDs. */
function rulesOf({ spec, rules }: Vm) {
  const groups = Object.entries(rules?.anti_affinity ?? {});
  const named = (strength: string) =>
    groups
      .filter(([, it]) => it === strength)
      .map(([name]) => name)
      .join(', ');
  return {
    restart: spec?.restart || 'restart',
    priority: spec?.priority ?? 0,
    possible: spec?.possible_owners.map(String) ?? [],
    preferred: rules?.preferred_owners.map(String) ?? [],
    failback: rules?.failback ?? 'never',
    hard: named('hard'),
    soft: named('soft'),
    start_after: rules?.start_after ?? [],
    times: rules?.restarts_max ?? 0,
    period_s: rules?.restarts_period_s || 3600,
    pre_copy: rules?.pre_copy ?? 'finish',
    downtime_ms: rules?.downtime_ms ?? 0,
  };
}

function Rules({ seen }: { seen: Seen }) {
  const nodes = useQuery(can('cluster.view') && (() => ok(api.GET('/nodes'))), [], { live: false }).data?.nodes;
  const names = (ids: string[]) => ids.map((id) => nodes?.find((it) => `${it.id}` === id)?.name ?? id).join(', ');
  const rules = rulesOf(seen.vm);
  const edit = can('vm.edit', seen.vm.pool) && (
    <Button small icon="edit" onClick={() => openDialog(<EditRules seen={seen} nodes={nodes} />)}>
      Edit
    </Button>
  );
  return (
    <Card title="Rules" actions={edit}>
      <Group title="Failover">
        <Facts
          items={[
            ['After a failure', RESTARTS.find(([key]) => key === rules.restart)?.[1]],
            ['Restart priority', rules.priority, HINTS.priority],
            ['Restart limit', rules.times ? `${rules.times} in ${duration(rules.period_s * 1000)}` : 'None'],
            ['Starts after', rules.start_after.join(', ')],
            ['Arbiter', sentence(seen.vm.arbiter), ARBITERS[seen.vm.arbiter]],
          ]}
        />
      </Group>
      <Group title="Placement">
        <Facts
          items={[
            !!nodes && ['Possible nodes', names(rules.possible) || 'All'],
            !!nodes && ['Preferred nodes', names(rules.preferred)],
            !!nodes && ['Failback', sentence(rules.failback), HINTS.failback],
            [
              'Anti-affinity',
              [rules.hard && `${rules.hard} (hard)`, rules.soft && `${rules.soft} (soft)`].filter(Boolean).join('; '),
            ],
          ]}
        />
      </Group>
      <Group title="Live migration">
        <Facts
          items={[
            ['Target downtime', duration(rules.downtime_ms || DOWNTIME_DEFAULT_MS), HINTS.downtime],
            ['If pre-copy lags', PRE_COPY.find(([key]) => key === rules.pre_copy)?.[1], HINTS.preCopy],
          ]}
        />
      </Group>
    </Card>
  );
}

/** Only what the user has changed, because some rules need further permissions. */
function ruleChanges(old: ReturnType<typeof rulesOf>, values: typeof old): Schema<'VmChangesInput'> {
  const { possible, preferred, hard, soft, start_after, times, period_s, ...plain } = changed(old, values);
  const groups = (['soft', 'hard'] as const).flatMap((strength) =>
    words(values[strength]).map((name) => [name, strength] as const),
  );
  return {
    ...plain,
    possible_owners: possible && { nodes: possible },
    preferred_owners: preferred && { nodes: preferred },
    anti_affinity: (hard ?? soft) === undefined ? null : { groups: Object.fromEntries(groups) },
    start_after: start_after === undefined ? null : { vms: start_after },
    restart_limit: (times ?? period_s) === undefined ? null : { times: values.times, period_s: values.period_s },
  };
}

function EditRules({ seen, nodes }: { seen: Seen; nodes: Node[] | undefined }) {
  const old = rulesOf(seen.vm);
  const { values, bind } = useForm(old);
  const options = can('vm.migrate') && nodes?.map(({ id, name }) => [`${id}`, name] as const);
  const save = () =>
    showNotes(api.PATCH('/vms/{vm}', { ...unchanged(seen), body: { changes: ruleChanges(old, values) } }));
  return (
    <FormDialog wide title={`Rules of ${nameOf(seen.vm)}`} action="Save" onSubmit={save}>
      <Group title="Failover">
        <div class="fields">
          <SelectField label="After a failure" options={RESTARTS} {...bind('restart')} />
          <NumberField label="Restart priority" hint={HINTS.priority} {...bind('priority')} />
          <NumberField label="Restart limit" hint={HINTS.limit} placeholder="None" max={100} {...bind('times')} />
          <NumberField
            label="Within (seconds)"
            hint="The time in which the limit counts."
            min={1}
            {...bind('period_s')}
          />
        </div>
        <VmPicker label="Starts after" hint={HINTS.startAfter} {...bind('start_after')} />
      </Group>
      <Group title="Placement">
        {options && (
          <div class="fields">
            <CheckList
              label="Possible nodes"
              hint="None means all."
              options={options}
              {...bind('possible')}
              field="possible_owners"
            />
            <CheckList
              label="Preferred nodes"
              hint="In the order in which you tick them."
              options={options}
              {...bind('preferred')}
              field="preferred_owners"
            />
            <TextField label="Failback" hint={HINTS.failback} required {...bind('failback')} />
          </div>
        )}
        <div class="fields">
          <TextField
            label="Hard anti-affinity groups"
            hint="Never on a node with another member."
            {...bind('hard')}
            field="anti_affinity"
          />
          <TextField
            label="Soft anti-affinity groups"
            hint="Apart from other members if possible."
            {...bind('soft')}
            field="anti_affinity"
          />
        </div>
      </Group>
      <Group title="Live migration">
        <div class="fields">
          <NumberField
            label="Target downtime (ms)"
            hint={HINTS.downtime}
            placeholder={`${DOWNTIME_DEFAULT_MS}`}
            max={60_000}
            {...bind('downtime_ms')}
          />
          <SelectField label="If pre-copy lags" hint={HINTS.preCopy} options={PRE_COPY} {...bind('pre_copy')} />
        </div>
      </Group>
    </FormDialog>
  );
}
