import { useState } from 'preact/hooks';
import { api, ok, versioned } from '../../api/client';
import type { Schema } from '../../api/types';
import { bytes, count, GIB, mib } from '../../format';
import { useQuery } from '../../state/query';
import { path } from '../../state/router';
import {
  Card,
  CheckList,
  Dialog,
  Empty,
  ErrorNotice,
  FormDialog,
  Loaded,
  Meter,
  NumberField,
  Table,
  TextField,
  useForm,
} from '../../ui';
import { AddButton, confirmItem, dialogItem, rowMenu } from '../shared/actions';
import { NameField } from '../shared/fields';
import { OneVmPicker } from '../shared/vm-picker';
import { useVolumes } from '../storages/volumes';

type Pool = Schema<'Pool'>;

const AMOUNTS = [
  ['VMs', 'vms', count],
  ['vCPUs', 'vcpus', count],
  ['Memory', 'memory_mib', mib],
  ['Disks', 'disk_bytes', bytes],
] as const;

export function Pools() {
  const query = useQuery(() => ok(api.GET('/pools')));
  const names = query.data?.pools.map((it) => it.name) ?? [];
  const actions = ({ name }: Pool) => [
    dialogItem('Edit', 'edit', <LoadPool name={name} />),
    dialogItem('Move a VM here', 'vm', <AssignVm pool={name} />),
    confirmItem({
      action: 'Delete',
      subject: `pool ${name}`,
      consequence:
        'The grants and API tokens on this pool are deleted with it. A pool that has VMs or disks cannot be deleted.',
      run: () => api.DELETE('/pools/{name}', { params: { path: { name } } }),
    }),
  ];
  const amounts = AMOUNTS.map(([title, key, format]) => ({
    title,
    cell: (pool: Pool) => {
      const [used, quota] = [pool.used?.[key] ?? 0, pool.quota?.[key] ?? 0];
      return quota ? (
        <Meter
          label={`${title} of ${pool.name}`}
          value={used}
          max={quota}
          text={`${format(used)} of ${format(quota)}`}
        />
      ) : (
        format(used)
      );
    },
  }));
  const empty = (
    <Empty icon="users" title="No pools">
      Give a team a pool with a quota, and grant them a role on it. They then see only their own VMs.
    </Empty>
  );
  return (
    <Card
      title="Pools"
      description="A role on a pool applies only to its VMs."
      actions={
        <AddButton small dialog={<EditPool others={names} />}>
          Create pool
        </AddButton>
      }
    >
      <Loaded query={query}>
        {({ pools }) => (
          <Table
            label="Pools"
            rows={pools}
            rowKey={(it) => it.name}
            empty={empty}
            columns={[
              {
                title: 'Name',
                kind: 'text',
                cell: (it) => (
                  <>
                    <a class="strong" href={path`/vms?pool=${it.name}`}>
                      {it.name}
                    </a>
                    {it.description && <small>{it.description}</small>}
                  </>
                ),
              },
              ...amounts,
              rowMenu((it: Pool) => it.name, actions),
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

/** Fetches the pool again for its ETag, so that saving cannot undo someone else's change. */
function LoadPool({ name }: { name: string }) {
  const query = useQuery(() => versioned(api.GET('/pools/{name}', { params: { path: { name } } })), [name], {
    live: false,
  });
  if (query.error)
    return (
      <Dialog title={`Edit pool ${name}`}>
        <ErrorNotice error={query.error} />
      </Dialog>
    );
  return query.data ? <EditPool pool={query.data.value} headers={query.data.headers} others={[]} /> : null;
}

export function EditPool({
  pool,
  headers,
  others,
}: {
  pool?: Pool;
  headers?: Record<string, string>;
  others: string[];
}) {
  const { values, bind } = useForm({
    name: pool?.name ?? '',
    description: pool?.description ?? '',
    networks: pool?.networks ?? [],
    images: pool?.images ?? [],
    storages: pool?.storages ?? [],
  });
  const limits = useForm({
    vms: pool?.quota?.vms ?? 0,
    vcpus: pool?.quota?.vcpus ?? 0,
    memoryGib: (pool?.quota?.memory_mib ?? 0) / 1024,
    diskGib: (pool?.quota?.disk_bytes ?? 0) / GIB,
  });
  const networks = useQuery(() => ok(api.GET('/networks')), [], { live: false }).data?.networks;
  const storages = useQuery(() => ok(api.GET('/storages')), [], { live: false }).data?.storages;
  const images = useVolumes('image').data;
  const choices = (all: { name: string }[] = [], chosen: string[] = []) => [
    ...new Set([...all.map((it) => it.name), ...chosen]),
  ];
  const { name, ...rest } = values;
  const { vms, vcpus, memoryGib, diskGib } = limits.values;
  const quota = { vms, vcpus, memory_mib: Math.round(memoryGib * 1024), disk_bytes: Math.round(diskGib * GIB) };
  const taken = others.includes(name);
  return (
    <FormDialog
      wide
      title={pool ? `Edit pool ${name}` : 'Create a pool'}
      action="Save"
      disabled={taken}
      onSubmit={() => api.PUT('/pools/{name}', { params: { path: { name } }, headers, body: { ...rest, quota } })}
    >
      <div class="fields">
        <NameField fixed={!!pool} taken={taken} {...bind('name')} />
        <TextField label="Description" {...bind('description')} />
      </div>
      <div class="fields">
        <NumberField label="VMs" placeholder="No limit" {...limits.bind('vms')} />
        <NumberField label="vCPUs" placeholder="No limit" {...limits.bind('vcpus')} />
        <NumberField
          label="Memory (GiB)"
          step="any"
          placeholder="No limit"
          {...limits.bind('memoryGib')}
          field="memory_mib"
        />
        <NumberField
          label="Disks (GiB)"
          step="any"
          placeholder="No limit"
          {...limits.bind('diskGib')}
          field="disk_bytes"
        />
      </div>
      <CheckList
        label="Networks"
        hint="Its VMs can use only these."
        options={choices(networks, pool?.networks)}
        {...bind('networks')}
      />
      <CheckList
        label="Images"
        hint="Its VMs can be created only from these."
        options={choices(images, pool?.images)}
        {...bind('images')}
      />
      <CheckList
        label="Storages"
        hint="If none is chosen, it uses the default storage."
        options={choices(storages, pool?.storages)}
        {...bind('storages')}
      />
    </FormDialog>
  );
}

function AssignVm({ pool }: { pool: string }) {
  const [vm, setVm] = useState('');
  return (
    <FormDialog
      title={`Move a VM into ${pool}`}
      action="Move"
      onSubmit={() => api.PUT('/vms/{vm}/pool', { params: { path: { vm } }, body: { pool } })}
    >
      <OneVmPicker label="VM" field="vm" required value={vm} onChange={setVm} />
      <p>
        Everyone with a role on {pool} gets access to the VM and its managed disks, which count against the quota. Those
        with a role only on its old pool lose theirs.
      </p>
    </FormDialog>
  );
}
