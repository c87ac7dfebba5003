import { api, ok } from '../../api/client';
import type { Schema, Vm } from '../../api/types';
import { bytes, duration, mib, plural, quoted, sentence } from '../../format';
import { cpuOf, LOAD_REFRESH_MS } from '../../parts/load';
import { nameOf, PROOFS } from '../../parts/names';
import { NodeLink } from '../../parts/states';
import { useQuery } from '../../state/query';
import { navigate, path } from '../../state/router';
import { can } from '../../state/session';
import {
  Badge,
  Button,
  Card,
  Facts,
  FormDialog,
  Group,
  NumberField,
  openDialog,
  SelectField,
  Stat,
  TextArea,
  TextField,
  Time,
  useForm,
  type Tone,
} from '../../ui';
import { Disks, useManagedDisks } from './disks';
import { Nics } from './hardware';
import { Application } from './monitor';
import { useExplanation } from './placement';
import { about, changed, isUp, showNotes, unchanged, type Seen } from './requests';
import { VM_NAME } from './resources';
import { Standby } from './standby';
import { parseTags, tagLinks, tagsOf } from './tags';

const CPU_WEIGHT_DEFAULT = 100;
/** The health of a repository or a replica can change without a change of the cluster. */
const PROTECTION_REFRESH_MS = 15_000;

export function Summary({ seen }: { seen: Seen }) {
  const { vm } = seen;
  const edit = can('vm.edit', vm.pool) && (
    <Button small icon="edit" onClick={() => openDialog(<EditProfile seen={seen} />)}>
      Edit
    </Button>
  );
  const managed = useManagedDisks(vm);
  return (
    <>
      <Figures vm={vm} managed={managed} />
      <Disks seen={seen} managed={managed} />
      <Nics seen={seen} />
      <div class="columns">
        <Card title="About" actions={edit}>
          <Facts
            items={[
              ['Guest', <Guest vm={vm} />],
              ['Addresses', vm.addresses.length > 0 && <span class="mono">{vm.addresses.join(', ')}</span>],
              ['Application', <Application seen={seen} />],
              !!vm.pool && ['Pool', <a href={path`/vms?pool=${vm.pool}`}>{vm.pool}</a>],
              ['Tags', tagLinks(vm)],
            ]}
          />
          <Details vm={vm} />
        </Card>
        <Protection seen={seen} />
      </div>
    </>
  );
}

function Figures({ vm, managed }: { vm: Vm; managed: Schema<'Volume'>[] | undefined }) {
  const size = managed?.reduce((sum, it) => sum + it.bytes, 0);
  const get = () => ok(api.GET('/load/vms', { params: { query: { vms: [vm.id] } } }));
  const load = useQuery(isUp(vm) && get, [vm.id], { live: false, everyMs: LOAD_REFRESH_MS }).data?.items[0];
  return (
    <div class="stats">
      <Stat label="vCPUs" value={vm.spec?.vcpus}>
        {load?.usage && <div>{cpuOf(load)} in use</div>}
        {vm.cpu_limit_percent > 0 && `At most ${vm.cpu_limit_percent}% of one host CPU`}
      </Stat>
      <Stat label="Memory" value={mib(vm.spec?.memory_mib ?? 0)}>
        {load?.usage && `${bytes(load.usage.memory_bytes)} in use`}
      </Stat>
      <Stat label="Disk space" value={size ? bytes(size) : '–'}>
        {managed && plural(managed.length, 'managed disk')}
      </Stat>
      <Stat label="Uptime" value={load?.uptime_s ? duration(load.uptime_s * 1000) : '–'} />
      {can('cluster.view') && <Stat label="Node" value={vm.node ? <NodeLink name={vm.node} /> : '–'} />}
    </div>
  );
}

/** What matters only to someone who examines a failover. */
function Details({ vm }: { vm: Vm }) {
  const proof = vm.fence_proof;
  return (
    <details>
      <summary>Details</summary>
      <Facts
        items={[
          ['ID', <span class="mono">{vm.id}</span>],
          ['CPU weight', vm.cpu_weight || CPU_WEIGHT_DEFAULT, "Its share of a busy node's CPU time."],
          ['Epoch', vm.epoch, 'It rises with every attempt to run the VM. Only the newest may write.'],
          ['Last fence proof', sentence(proof), PROOFS[proof]],
        ]}
      />
    </details>
  );
}

function Guest({ vm: { guest } }: { vm: Vm }) {
  if (!guest || guest.heartbeat === 'none') return <span class="muted">No guest agent has answered</span>;
  return (
    <>
      {[guest.hostname, guest.os].filter(Boolean).join(', ')}{' '}
      {guest.heartbeat === 'ok' ? <Badge tone="ok">Agent answers</Badge> : <Badge tone="warn">Agent is silent</Badge>}
      {guest.blocked_commands.length > 0 && (
        <div class="muted">Blocked in the guest: {guest.blocked_commands.join(', ')}</div>
      )}
    </>
  );
}

const PROTECTION_STATES: Record<string, [Tone, string]> = {
  ready: ['ok', 'Ready'],
  not_ready: ['error', 'Not ready'],
  off: ['neutral', 'Off'],
};

function ProtectionStatus({ status }: { status: Schema<'ProtectionStatus'> | null | undefined }) {
  const [tone, label] = PROTECTION_STATES[status?.state ?? ''] ?? ['warn', 'Unknown'];
  return (
    <>
      <Badge tone={tone}>{label}</Badge> {quoted(status?.detail ?? '')}
    </>
  );
}

export function Protection({ seen }: { seen: Seen }) {
  const { vm } = seen;
  const explanation = useExplanation(vm).data;
  const load = () => ok(api.GET('/protection', { params: { query: { vms: [vm.id] } } }));
  const protection = useQuery(load, [vm.id], { everyMs: PROTECTION_REFRESH_MS }).data?.items[0];
  return (
    <Card title="Placement and protection">
      <Facts
        items={[
          !!explanation?.placed && ['Why it is here', sentence(explanation.placed.why)],
          !!protection && ['Failover', <ProtectionStatus status={protection.failover} />],
          ['Standby', <Standby seen={seen} />],
          !!protection && ['Restore', <ProtectionStatus status={protection.backup} />],
          !!protection && ['Recovery site', <ProtectionStatus status={protection.replication} />],
          [
            'Last backup',
            [<Time ms={vm.last_backup_ms} />, vm.last_backup_repository && `, to ${vm.last_backup_repository}`],
          ],
        ]}
      />
    </Card>
  );
}

export function EditProfile({ seen }: { seen: Seen }) {
  const { vm } = seen;
  const old = {
    name: nameOf(vm),
    description: vm.description,
    tags: tagsOf(vm).join('\n'),
    pool: vm.pool,
    cpu_weight: vm.cpu_weight,
    cpu_limit_percent: vm.cpu_limit_percent,
  };
  const { values, bind } = useForm(old);
  const pools = useQuery(can('access.manage') && (() => ok(api.GET('/pools'))), [], { live: false }).data?.pools ?? [];

  const save = async () => {
    const { name, pool, ...profile } = changed(old, values);
    const set_tags = parseTags(values.tags);
    const remove_tags = Object.keys(vm.tags).filter((key) => !Object.hasOwn(set_tags, key));
    // Only the first request can name the version that the user saw.
    let target: ReturnType<typeof about> = unchanged(seen);
    if (Object.keys(profile).length > 0) {
      const { description, cpu_weight, cpu_limit_percent } = profile;
      const body = { description, set_tags, remove_tags, cpu_weight, cpu_limit_percent };
      await showNotes(api.PATCH('/vms/{vm}/profile', { ...target, body }));
      target = about(vm);
    }
    if (pool !== undefined) {
      await api.PUT('/vms/{vm}/pool', { ...target, body: { pool } });
      target = about(vm);
    }
    if (name) {
      await api.PATCH('/vms/{vm}', { ...target, body: { name } });
      navigate(path`/vms/${name}`, { replace: true });
    }
  };
  return (
    <FormDialog title={`Edit ${old.name}`} action="Save" onSubmit={save}>
      <TextField label="Name" {...VM_NAME} {...bind('name')} />
      <TextArea label="Description" rows={2} {...bind('description')} />
      <TextArea label="Tags" hint="KEY or KEY=VALUE, one on each line." {...bind('tags')} field="set_tags" />
      {pools.length > 0 && (
        <SelectField
          label="Pool"
          hint="Whoever has a role on the pool gets it on this VM and its managed disks."
          options={[['', 'No pool'], ...pools.map((it) => it.name)]}
          {...bind('pool')}
        />
      )}
      <Group title="CPU time">
        <div class="fields">
          <NumberField
            label="CPU weight"
            hint="Its share of a busy node's CPU time, relative to other VMs."
            min={1}
            max={10_000}
            placeholder={String(CPU_WEIGHT_DEFAULT)}
            {...bind('cpu_weight')}
          />
          <NumberField
            label="CPU limit (%)"
            hint="In percent of one host CPU."
            min={10}
            max={100_000}
            placeholder="No limit"
            {...bind('cpu_limit_percent')}
          />
        </div>
      </Group>
    </FormDialog>
  );
}
