import { useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import { useQuery } from '../../state/query';
import { FormDialog, SelectField } from '../../ui';
import { confirmItem } from '../shared/actions';
import { showSecret } from '../shared/secret';

export function AddHost() {
  const [role, setRole] = useState<'host' | 'agent'>('host');
  const storage = useQuery(() => ok(api.GET('/cluster')), [], { live: false }).data?.storage;
  const health = useQuery(() => ok(api.GET('/ceph')), [], { live: false }).data?.health;
  const hasCeph = !!health && health !== 'off';
  const listed = useQuery(() => ok(api.GET('/storages', { params: { query: { name: 'default' } } })), [], {
    live: false,
  });
  const isOnLun = !!listed.data?.storages[0]?.lun;
  const create = async () => {
    const { token, host_token } = await ok(api.POST('/join-tokens', { body: { role, ttl_s: 3600 } }));
    const command = `bell join ${host_token || token}${hasCeph ? ' --ceph-disk DEVICE' : ''}`;
    showSecret(
      'Join the new host',
      'Command',
      command,
      'Run it there as root, within an hour. It admits one host, which then appears here.',
    );
  };
  return (
    <FormDialog title="Add a host" action="Create token" onSubmit={create}>
      <p>
        First install the packages on the new host
        {isOnLun && ', and connect it to the SAN'}
        {!hasCeph && !isOnLun && storage && `, and mount the shared storage at ${storage}`}.
      </p>
      <SelectField
        label="Role"
        options={[
          ['host', 'A node, and a controller until there are three'],
          ['agent', 'Only a node'],
        ]}
        field="role"
        value={role}
        onChange={setRole}
      />
    </FormDialog>
  );
}

export function removeMember(role: 'agent' | 'controller', member: string) {
  return api.DELETE('/members/{role}/{member}', { params: { path: { role, member } } });
}

export function controllerRemoval(name: string) {
  return confirmItem({
    action: 'Remove',
    subject: `controller ${name}`,
    typed: name,
    consequence:
      'It stops voting, and can come back only by joining again. A node on the same host stays in the cluster.',
    run: () => removeMember('controller', name),
  });
}
