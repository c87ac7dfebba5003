import { api } from '../../api/client';
import type { Schema } from '../../api/types';
import { duration, sentence } from '../../format';
import { path } from '../../state/router';
import { can } from '../../state/session';
import {
  Badge,
  Card,
  Checkbox,
  FormDialog,
  NumberField,
  SelectField,
  Table,
  TextField,
  useForm,
  type MenuItem,
} from '../../ui';
import { AddButton, confirmItem, dialogItem, rowMenu } from '../shared/actions';
import { CaField, NameField } from '../shared/fields';
import { CopyBackups, verify, type SectionProps } from './actions';
import { Prune } from './prune';
import { ChangeCredentials, ChangeKey, useKey } from './secrets';

type Repository = Schema<'Repository'>;

export function Repositories({ repositories }: SectionProps) {
  const add = (
    <AddButton small allowed={can('backup.manage')} dialog={<AddRepository />}>
      Add repository
    </AddButton>
  );
  const actions = ({ name, location }: Repository): (MenuItem | false)[] => [
    can('backup.run') && { label: 'Verify', icon: 'protected', onSelect: () => verify(name) },
    can('backup.manage') &&
      repositories.length > 1 &&
      dialogItem('Copy backups', 'backup', <CopyBackups repositories={repositories} from={name} />),
    can('backup.manage') && dialogItem('Prune', 'trash', <Prune repository={name} />),
    can('backup.manage') && dialogItem('Change key', 'edit', <ChangeKey name={name} />),
    can('backup.manage') &&
      !!location?.s3_url &&
      dialogItem('Change credentials', 'edit', <ChangeCredentials name={name} />),
    can('backup.manage') &&
      confirmItem({
        action: 'Remove',
        subject: `repository ${name}`,
        typed: name,
        consequence:
          'The cluster forgets the repository and its key. The backups stay where they are, but nobody can restore them without a copy of the key.',
        run: () => api.DELETE('/repositories/{name}', { params: { path: { name } } }),
      }),
  ];
  return (
    <Card title="Repositories" actions={add}>
      <Table
        label="Repositories"
        rows={repositories}
        rowKey={(it) => it.name}
        columns={[
          {
            title: 'Name',
            cell: (it) => (
              <a class="strong" href={path`/backups/list?repository=${it.name}`}>
                {it.name}
              </a>
            ),
          },
          { title: 'Health', kind: 'text', cell: (it) => <Health repository={it} /> },
          { title: 'Kind', cell: (it) => (it.location?.s3_url ? 'S3' : 'Directory') },
          { title: 'Lock', cell: (it) => (it.location?.lock_s ? duration(it.location.lock_s * 1000) : 'None') },
          {
            title: 'Location',
            kind: 'text',
            cell: (it) => <span class="mono">{it.location?.s3_url || it.location?.path}</span>,
          },
          rowMenu((it: Repository) => it.name, actions),
        ]}
      />
    </Card>
  );
}

function Health({ repository: { health, problem } }: { repository: Repository }) {
  if (health === 'ok') return <Badge tone="ok">Reachable</Badge>;
  return (
    <>
      <Badge tone={health === 'unknown' ? 'warn' : 'error'}>{sentence(health)}</Badge>
      <small>{sentence(problem)}</small>
    </>
  );
}

/** The cluster shows this text, so a private key that was pasted with the certificates must not reach it. */
function onlyCertificates(pem: string): string {
  return (pem.match(/-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----/g) ?? []).join('\n');
}

export function AddRepository() {
  const { values, bind } = useForm({
    name: '',
    kind: 'path',
    path: '',
    s3_url: '',
    s3_region: '',
    s3_ca_pem: '',
    s3_access_key_id: '',
    s3_secret_access_key: '',
    lockDays: 0,
    confirmed: false,
  });
  const { name, s3_url, s3_region, s3_ca_pem, s3_access_key_id, s3_secret_access_key } = values;
  const isS3 = values.kind === 's3';
  const lock_s = isS3 ? values.lockDays * 86_400 : 0;
  const key = useKey(name, 'A repository that has backups needs its present key.');
  const add = async () => {
    const location = isS3
      ? { s3_url, s3_region, lock_s, s3_ca_pem: onlyCertificates(s3_ca_pem) }
      : { path: values.path };
    await api.POST('/repositories', {
      body: {
        name,
        location,
        secrets: { key: await key.read(), ...(isS3 && { s3_access_key_id, s3_secret_access_key }) },
      },
    });
  };
  return (
    <FormDialog
      title="Add a repository"
      action="Add"
      disabled={key.isUnsaved || (lock_s > 0 && !values.confirmed)}
      onSubmit={add}
    >
      <div class="fields">
        <NameField {...bind('name')} />
        <SelectField
          label="Kind"
          options={[
            ['path', 'Directory'],
            ['s3', 'S3'],
          ]}
          {...bind('kind')}
        />
      </div>
      {isS3 ? (
        <>
          <TextField
            label="URL"
            pattern="(https?|s3)://[^@?]+"
            required
            placeholder="https://s3.example.org/bucket/prefix"
            {...bind('s3_url')}
          />
          <div class="fields">
            <TextField label="Access key ID" required {...bind('s3_access_key_id')} />
            <TextField label="Secret access key" type="password" required {...bind('s3_secret_access_key')} />
          </div>
          <TextField label="Region" placeholder="us-east-1" {...bind('s3_region')} />
          <CaField {...bind('s3_ca_pem')} />
          <NumberField
            label="Lock each backup (days)"
            placeholder="No lock"
            hint="The bucket must have Object Lock enabled."
            {...bind('lockDays')}
            field="lock_s"
          />
          {lock_s > 0 && (
            <Checkbox
              label="I understand that nobody can delete a backup or free its space in that time"
              {...bind('confirmed')}
            />
          )}
        </>
      ) : (
        <TextField
          label="Path"
          required
          pattern="/.*"
          placeholder="/mnt/nas/backups"
          hint="The same on every node, and on other hardware than the VMs' disks."
          {...bind('path')}
        />
      )}
      {key.fields}
    </FormDialog>
  );
}
