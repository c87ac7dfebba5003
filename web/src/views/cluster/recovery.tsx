import { useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import { stream } from '../../api/stream';
import type { Schema } from '../../api/types';
import { fromHex, sentence } from '../../format';
import { useQuery } from '../../state/query';
import { can } from '../../state/session';
import { act } from '../../state/toasts';
import { Card, Checkbox, Confirm, Facts, FormDialog, Loaded, Notice, TextField, Time } from '../../ui';
import { Buttons, dialogItem } from '../shared/actions';
import { saveFile, showSecret } from '../shared/secret';

async function download(): Promise<void> {
  const parts = [];
  for await (const { data } of stream<Schema<'ConfigurationBackupPart'>>('POST', '/cluster/backup'))
    parts.push(fromHex(data));
  saveFile('cluster.bwconfig', parts);
}

export function ConfigurationBackup({
  status: { has_key, backup_at_ms, backup_error },
}: {
  status: Schema<'ClusterRecoveryStatus'>;
}) {
  const store = () =>
    act(() => api.POST('/cluster/backup', { body: { to_storage: true } }), 'The configuration was backed up');
  return (
    <Card title="Configuration backup" description="It restores the cluster after all controllers were lost.">
      {!has_key && (
        <Notice tone="warn">Without a recovery key there are no such backups, and no encrypted disks.</Notice>
      )}
      {backup_error && <Notice tone="error" title={sentence(backup_error)} />}
      <Facts items={[['Last backup', <Time ms={backup_at_ms} />]]} />
      {can('access.manage') && (
        <div class="row">
          <Buttons
            items={[
              has_key && { label: 'Back up now', icon: 'backup', onSelect: store },
              has_key && { label: 'Download', icon: 'download', onSelect: () => act(download) },
              dialogItem(`${has_key ? 'Replace' : 'Create'} recovery key`, 'key', <RecoveryKey replace={has_key} />),
            ]}
          />
        </div>
      )}
    </Card>
  );
}

function RecoveryKey({ replace }: { replace: boolean }) {
  const [given, setGiven] = useState('');
  const create = async () => {
    const { key } = await ok(api.POST('/cluster/recovery-key', { body: { replace, key: given.trim() } }));
    if (!given.trim())
      showSecret(
        'The recovery key',
        'Key',
        key,
        'Keep it outside the cluster. With a backup, it gives control of the cluster.',
      );
  };
  const action = replace ? 'Replace' : 'Create';
  return (
    <FormDialog title={`${action} the recovery key`} action={action} danger={replace} onSubmit={create}>
      <p>
        It opens configuration backups and encrypted disks.
        {replace && ' Keep the old one too: earlier backups still need it.'}
      </p>
      {replace && (
        <TextField
          label="Use this key"
          type="password"
          placeholder="A new one"
          hint="After restoring an older configuration, give the newest key."
          field="key"
          value={given}
          onChange={setGiven}
        />
      )}
    </FormDialog>
  );
}

/** The users, API tokens, directories and certificates that a recovery has suspended. */
export function SuspendedAccess() {
  const query = useQuery(() => ok(api.GET('/cluster/suspended-access')));
  return (
    <Card title="Suspended access" description="It may have been revoked in the changes that the recovery lost.">
      <Loaded query={query}>
        {(suspended) => (
          <>
            <Facts
              items={[
                suspended.users.length > 0 && ['Users', suspended.users.join(', ')],
                suspended.tokens.length > 0 && ['API tokens', suspended.tokens.join(', ')],
                suspended.directories.length > 0 && ['Directories', suspended.directories.join(', ')],
                suspended.certificates.length > 0 && ['Certificates', suspended.certificates.join(', ')],
              ]}
            />
            <div class="row">
              <Buttons items={[dialogItem('Confirm all', 'check', <ConfirmAccess suspended={suspended} />)]} />
            </div>
          </>
        )}
      </Loaded>
    </Card>
  );
}

function ConfirmAccess({ suspended }: { suspended: Schema<'SuspendedAccess'> }) {
  const { users, tokens, directories, certificates } = suspended;
  const confirm = () => api.POST('/cluster/confirm-access', { body: { users, tokens, directories, certificates } });
  return (
    <Confirm title="Confirm the suspended access" action="Confirm" onSubmit={confirm}>
      First delete the users and tokens, and revoke the roles and certificates, that must not work again.
    </Confirm>
  );
}

const PHASES = {
  '': 'None is under way',
  trust: 'The members are learning the new CA',
  issue: 'The members are getting new certificates',
  ready: 'Ready to finish',
  retire: 'The members are dropping the old CA',
};

export function Authority() {
  const query = useQuery(() => ok(api.GET('/ca')));
  const rotate = (old_fingerprint: string) => (
    <Confirm
      title="Rotate the CA"
      action="Rotate"
      onSubmit={() => api.POST('/ca/rotate', { body: { old_fingerprint } })}
    >
      All members get certificates of a new CA. Nothing restarts, and the old CA works until you finish the rotation.
    </Confirm>
  );
  return (
    <Card title="Certificate authority">
      <Loaded query={query}>
        {(ca) => (
          <>
            <Facts
              items={[
                ['Fingerprint', <span class="mono">{ca.fingerprint}</span>],
                ['Rotation', PHASES[ca.phase]],
                ca.waiting_for.length > 0 && ['Waiting for', ca.waiting_for.join(', ')],
              ]}
            />
            <div class="row">
              <Buttons
                items={[
                  {
                    label: 'Download certificate',
                    icon: 'download',
                    onSelect: () => saveFile('ca.pem', [ca.certificate]),
                  },
                  ca.phase === '' && dialogItem('Rotate', 'restore', rotate(ca.fingerprint)),
                  ca.phase === 'ready' &&
                    dialogItem(
                      'Finish rotation',
                      'check',
                      <Finish behind={[...ca.old_administrators, ...ca.old_sites]} />,
                    ),
                ]}
              />
            </div>
          </>
        )}
      </Loaded>
    </Card>
  );
}

function Finish({ behind }: { behind: string[] }) {
  const [force, setForce] = useState(false);
  return (
    <Confirm title="Retire the old CA" action="Finish" onSubmit={() => api.POST('/ca/finish', { body: { force } })}>
      <p>
        First download the new certificate, and add it to this browser and to all scripts. Afterwards, back up the
        configuration.
      </p>
      {behind.length > 0 && (
        <Checkbox
          label="Shut out those who still use the old CA"
          hint={behind.join(', ')}
          field="force"
          value={force}
          onChange={setForce}
        />
      )}
    </Confirm>
  );
}
