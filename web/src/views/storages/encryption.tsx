import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { sentence } from '../../format';
import { useQuery } from '../../state/query';
import { can } from '../../state/session';
import { Badge, Dialog, Empty, FormDialog, Loaded, Notice, Table } from '../../ui';
import { confirmItem, dialogItem } from '../shared/actions';
import { saveFile } from '../shared/secret';

const TONES = { current: 'ok', former: 'warn', unusable: 'error' } as const;

export function encryptionDefault({ name, encrypt }: Schema<'Storage'>, edited: () => void) {
  const action = encrypt ? 'Stop encrypting new disks' : 'Encrypt new disks';
  const set = () =>
    api.PUT('/storages/{name}/encryption', { params: { path: { name } }, body: { encrypt: !encrypt } }).then(edited);
  const dialog = (
    <FormDialog title={`${action} on ${name}?`} action={action} onSubmit={set}>
      <p>This also applies to new replicas. Existing disks do not change.</p>
    </FormDialog>
  );
  return can('storage.manage') && dialogItem(action, 'key', dialog);
}

export function keyExport({ name, encrypted }: Schema<'Volume'>) {
  return (
    encrypted &&
    can('access.manage') &&
    confirmItem({
      action: 'Export the key',
      subject: `of ${name}`,
      icon: 'key',
      consequence: 'Anyone who has this file and can read the storage can read the disk.',
      run: async () =>
        saveFile(`${name}.key`, [(await ok(api.POST('/disk-keys/export', { body: { disk: name } }))).key]),
    })
  );
}

export function DiskKeys() {
  const query = useQuery(() => ok(api.GET('/disk-keys')), [], { live: false });
  return (
    <Dialog wide title="Disk keys">
      <p>Keep a former recovery key until every file has the current one.</p>
      <Loaded query={query}>
        {({ files, problems }) => (
          <>
            {problems.map((it) => (
              <Notice key={it} tone="error" title={sentence(it)} />
            ))}
            <Table
              label="Disk keys"
              rows={files}
              empty={<Empty icon="key" title="No encrypted disks found" />}
              columns={[
                { title: 'File', kind: 'text', cell: (it) => it.path },
                { title: 'Recovery key', cell: (it) => <Badge tone={TONES[it.state]}>{sentence(it.state)}</Badge> },
                { title: 'Problem', kind: 'text', cell: (it) => sentence(it.problem) },
              ]}
            />
          </>
        )}
      </Loaded>
    </Dialog>
  );
}
