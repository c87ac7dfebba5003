// Dialogs that take any number of VMs. The first load leaves them out.

import { api, ok } from '../../api/client';
import { runTask } from '../../api/task';
import type { Vm } from '../../api/types';
import { nameOf } from '../../parts/names';
import { compareNames } from '../../search';
import { useQuery } from '../../state/query';
import { startWork } from '../../state/work';
import { CheckList, FormDialog, Loaded, Notice, SelectField, TextArea, useForm } from '../../ui';
import { FREEZE, RepositoryField } from '../backups/actions';
import { usePools } from '../shared/fields';
import { forEach, Names } from './bulk';
import { about, showNotes, subject } from './requests';
import { parseTags } from './tags';

export function TagVms({ vms }: { vms: Vm[] }) {
  const { values, bind } = useForm({ add: '', remove: [] as string[] });
  const keys = [...new Set(vms.flatMap((vm) => Object.keys(vm.tags)))].sort(compareNames);
  const set_tags = parseTags(values.add);
  const run = (vm: Vm) => {
    const remove_tags = values.remove.filter((key) => Object.hasOwn(vm.tags, key) && !Object.hasOwn(set_tags, key));
    return showNotes(api.PATCH('/vms/{vm}/profile', { ...about(vm), body: { set_tags, remove_tags } }));
  };
  return (
    <FormDialog
      title={`Tag ${subject(vms)}`}
      action="Save"
      disabled={!values.add.trim() && values.remove.length === 0}
      onSubmit={() => forEach({ action: 'Tag', vms, run, typed: ['set_tags'] })}
    >
      <Names vms={vms} />
      <TextArea
        label="Add tags"
        placeholder="tier=web"
        hint="KEY or KEY=VALUE, one on each line. Other tags stay. A backup policy that selects a tag follows it."
        {...bind('add')}
        field="set_tags"
      />
      {keys.length > 0 && <CheckList label="Remove tags" options={keys} {...bind('remove')} field="remove_tags" />}
    </FormDialog>
  );
}

export function SetPool({ vms }: { vms: Vm[] }) {
  const pools = usePools().map((it) => it.name);
  const { values, bind } = useForm({ pool: vms[0]?.pool ?? '' });
  const moving = vms.filter((vm) => vm.pool !== values.pool);
  const run = async (vm: Vm) => void (await api.PUT('/vms/{vm}/pool', { ...about(vm), body: values }));
  return (
    <FormDialog
      title={`Set the pool of ${subject(vms)}`}
      action="Save"
      disabled={moving.length === 0}
      onSubmit={() => forEach({ action: 'Set pool', vms: moving, run })}
    >
      <Names vms={vms} />
      <SelectField
        label="Pool"
        hint="Whoever has a role on the pool gets it on the VMs and their managed disks, which count against its quota."
        options={[['', 'No pool'], ...pools]}
        {...bind('pool')}
      />
    </FormDialog>
  );
}

export function BackUpVms({ vms }: { vms: Vm[] }) {
  const query = useQuery(() => ok(api.GET('/repositories')), [], { live: false });
  const { values, bind } = useForm({ repository: '', freeze: 'try' });
  const repository = values.repository || (query.data?.repositories[0]?.name ?? '');
  const options = { repository, no_freeze: values.freeze === 'never', require_freeze: values.freeze === 'require' };
  const run = async (vm: Vm, signal: AbortSignal) => {
    const request = { route: '/backups', body: { ...options, vms: [vm.id] } };
    if (vms.length === 1) await startWork(`Back up ${nameOf(vm)}`, request);
    else await runTask(request, signal, () => undefined);
  };
  return (
    <FormDialog
      title={`Back up ${subject(vms)}`}
      action="Back up"
      disabled={!repository}
      onSubmit={() => forEach({ action: 'Back up', vms, run })}
    >
      <Names vms={vms} />
      {vms.length > 1 && <p>Each VM gets its own backup, a few at a time. Keep this tab open until all have begun.</p>}
      <Loaded query={query}>
        {({ repositories }) =>
          repositories.length === 0 ? (
            <Notice tone="warn" title="The cluster has no backup repository">
              Add one under Backups.
            </Notice>
          ) : (
            <div class="fields">
              <RepositoryField repositories={repositories} {...bind('repository')} value={repository} />
              <SelectField label="Freeze file systems" options={FREEZE} {...bind('freeze')} />
            </div>
          )
        }
      </Loaded>
    </FormDialog>
  );
}
