// VMs as OVA files. The first load leaves this out.

import { api } from '../../api/client';
import type { Schema, Vm } from '../../api/types';
import { nameOf } from '../../parts/names';
import { path } from '../../state/router';
import { can } from '../../state/session';
import { toastDownload, toastWarnings } from '../../state/toasts';
import { startWork } from '../../state/work';
import { Checkbox, Dialog, FormDialog, Loaded, NumberField, SelectField, TextField, useForm } from '../../ui';
import { SourceFields, startImport, useSource } from '../images/import';
import { StorageField } from '../shared/fields';
import { exportUrl } from '../storages/exports';
import { openWhenReady } from './create';
import { pick, poolsToCreateIn, useResources, VM_NAME, within, type Resources } from './resources';

const TITLE = 'Import a VM';

export function ImportVm() {
  const query = useResources();
  if (query.data) return <ImportForm all={query.data} />;
  return (
    <Dialog title={TITLE}>
      <Loaded query={query}>{() => null}</Loaded>
    </Dialog>
  );
}

function ImportForm({ all }: { all: Resources }) {
  const source = useSource();
  const blank = { name: '', pool: '', network: '', storage: '', vcpus: 0, memory_mib: 0, start: false };
  const { values, set, bind } = useForm(blank);
  const pools = poolsToCreateIn(all);
  const pool = pick(values.pool, pools);
  const { networks, storages } = within(all, pool);
  const networkNames = networks.map((it) => it.name);
  const [network, storage] = [pick(values.network, networkNames), pick(values.storage, storages)];
  const run = async () => {
    const { name, vcpus, memory_mib } = values;
    const start = values.start && can('vm.power', pool);
    const vm = { pool, network, start, vcpus: vcpus || undefined, memory_mib: memory_mib || undefined };
    // A browser may lose the refusal of a request that it is still sending.
    await api.POST('/import-plan', { body: { name, storage, vm } });
    await startImport(`Import VM ${name}`, source.values, { kind: 'vm', name, storage, vm }, openWhenReady(name));
  };
  return (
    <FormDialog title={TITLE} action="Import" onSubmit={run}>
      <SourceFields form={source} formats="An OVA." onName={(name) => set({ name: values.name || name })} />
      <div class="fields">
        <TextField label="Name" {...VM_NAME} {...bind('name')} />
        {pools.some(Boolean) && (
          <SelectField label="Pool" options={pools.map((it) => [it, it || 'No pool'])} {...bind('pool')} value={pool} />
        )}
      </div>
      <div class="fields">
        <NumberField label="vCPUs" min={1} max={64} placeholder="As the OVA" {...bind('vcpus')} />
        <NumberField label="Memory (MiB)" min={2} step={2} placeholder="As the OVA" {...bind('memory_mib')} />
      </div>
      <div class="fields">
        {network && <SelectField label="Network" options={networkNames} {...bind('network')} value={network} />}
        <SelectField label="Storage" options={storages} {...bind('storage')} value={storage} />
      </div>
      {can('vm.power', pool) && <Checkbox label="Start it when it is ready" {...bind('start')} />}
    </FormDialog>
  );
}

export function ExportVm({ vm }: { vm: Vm }) {
  const { values, bind } = useForm({ storage: '' });
  const title = `Export ${nameOf(vm)}`;
  const then = ({ notes, volume }: Schema<'WorkProgress'>) => {
    toastWarnings(notes);
    if (volume) toastDownload(`The OVA of ${nameOf(vm)} is ready.`, exportUrl(volume));
  };
  const run = () => startWork(title, { route: path`/vms/${vm.id}/export`, body: values }, { then });
  return (
    <FormDialog title={title} action="Export" onSubmit={run}>
      <p>
        A node writes the VM's hardware and disks as an OVA. For a day, you can download it under Storage. The export
        fails if the VM is started before it is complete.
      </p>
      <StorageField automatic="That of its first disk" pool={vm.pool} {...bind('storage')} />
    </FormDialog>
  );
}
