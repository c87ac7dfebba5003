import { useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import type { Schema, Vm } from '../../api/types';
import { words } from '../../format';
import { nameOf } from '../../parts/names';
import { useQuery } from '../../state/query';
import { path } from '../../state/router';
import { can } from '../../state/session';
import { Card, Confirm, Empty, Loaded, TextField } from '../../ui';
import { BackUp } from '../backups/actions';
import { BackupTable } from '../backups/history';
import { SuspendFailover } from '../cluster/operations';
import { Remedy } from '../overview/remedy';
import { Buttons, dialogItem } from '../shared/actions';
import { collect } from '../shared/lists';
import { about, type Seen } from './requests';
import { Protection } from './summary';

export function VmProtection({ seen }: { seen: Seen }) {
  const { vm } = seen;
  const repositories = useQuery(can('backup.view') && (() => ok(api.GET('/repositories')))).data?.repositories;
  const release = (
    <Confirm
      title={`Release ${nameOf(vm)}`}
      action="Release"
      onSubmit={() => api.POST('/vms/{vm}/quarantine', { ...about(vm), body: { release: true } })}
    >
      It can reach its networks again.
    </Confirm>
  );
  return (
    <>
      <div class="toolbar">
        <Buttons
          small
          items={[
            can('backup.run') &&
              !!repositories?.length &&
              dialogItem('Back up now', 'backup', <BackUp repositories={repositories} vm={nameOf(vm)} />),
            can('node.maintain') && dialogItem('Turn HA off', 'pause', <SuspendFailover vm={vm} />),
            can('network.firewall') && dialogItem('Quarantine', 'shield', <Quarantine vm={vm} />),
            can('network.firewall') && vm.quarantined && dialogItem('End quarantine', 'check', release),
          ]}
        />
        <Remedy action="test-protection" names={[vm.id]} />
      </div>
      <Protection seen={seen} />
      {repositories?.length === 0 && (
        <Card>
          <Empty icon="backup" title="The cluster has no backup repository" action={<a href="/backups">Backups</a>} />
        </Card>
      )}
      {repositories?.map(({ name }) => (
        <Backups key={name} vm={vm} repository={name} />
      ))}
    </>
  );
}

function Backups({ vm, repository }: { vm: Vm; repository: string }) {
  const [deleted, setDeleted] = useState('');
  const load = () => collect<Schema<'Backup'>>(path`/backups?repository=${repository}&vm=${vm.id}`);
  const query = useQuery(load, [vm.last_backup_ms, deleted], { live: false, keep: true });
  return (
    <Card title={`Backups in ${repository}`}>
      <Loaded query={query}>{(rows) => <BackupTable rows={rows.toReversed()} onDeleted={setDeleted} />}</Loaded>
    </Card>
  );
}

function Quarantine({ vm }: { vm: Vm }) {
  const [allow, setAllow] = useState(vm.quarantine_allow.join(', '));
  return (
    <Confirm
      title={`Quarantine ${nameOf(vm)}`}
      action="Quarantine"
      onSubmit={() => api.POST('/vms/{vm}/quarantine', { ...about(vm), body: { allow: words(allow) } })}
    >
      <p>It is cut off from its networks, and keeps running. Its clones and restored copies are quarantined too.</p>
      <TextField
        label="Still allow"
        placeholder="Nothing"
        hint="Addresses or subnets, separated by commas."
        field="allow"
        value={allow}
        onChange={setAllow}
      />
    </Confirm>
  );
}
