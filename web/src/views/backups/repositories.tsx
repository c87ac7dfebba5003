import { useState } from 'preact/hooks';
import { api } from '../../api/client';
import { ApiError } from '../../api/error';
import type { Schema } from '../../api/types';
import { sentence, toHex } from '../../format';
import { path } from '../../state/router';
import { can } from '../../state/session';
import {
  Badge,
  Button,
  Card,
  Checkbox,
  FormDialog,
  SelectField,
  Table,
  TextField,
  useForm,
  type MenuItem,
} from '../../ui';
import { AddButton, confirmItem, rowMenu } from '../shared/actions';
import { CaField, FileField, NameField } from '../shared/fields';
import { saveFile, Secret } from '../shared/secret';
import { verify, type SectionProps } from './actions';

type Repository = Schema<'Repository'>;

const KEY_BYTES = 32;
const KEY_FILE_BYTES_MAX = 65_536;

export function Repositories({ repositories }: SectionProps) {
  const add = (
    <AddButton small allowed={can('backup.manage')} dialog={<AddRepository />}>
      Add repository
    </AddButton>
  );
  const actions = ({ name }: Repository): (MenuItem | false)[] => [
    can('backup.run') && { label: 'Verify', icon: 'protected', onSelect: () => verify(name) },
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

/** Takes only one line of ASCII. For other files `bell` has rules, on which existing repositories depend. */
async function readKey(file: File): Promise<string> {
  const text = file.size <= KEY_FILE_BYTES_MAX ? (await file.text()).trim() : '';
  if (/^[ -~]+$/.test(text)) return toHex(text);
  throw new ApiError(
    'invalid_argument',
    'This file is not one line of plain text.',
    'If it is the right key, add the repository with bell backup repo add.',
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
    key: 'new',
    saved: false,
  });
  const [generated] = useState(() => toHex(crypto.getRandomValues(new Uint8Array(KEY_BYTES))));
  const [file, setFile] = useState<File>();
  const { name, s3_url, s3_region, s3_ca_pem, s3_access_key_id, s3_secret_access_key } = values;
  const [isS3, isNew] = [values.kind === 's3', values.key === 'new'];
  const add = async () => {
    const key = isNew ? toHex(generated) : file ? await readKey(file) : '';
    const location = isS3 ? { s3_url, s3_region, s3_ca_pem: onlyCertificates(s3_ca_pem) } : { path: values.path };
    await api.POST('/repositories', {
      body: { name, location, secrets: isS3 ? { key, s3_access_key_id, s3_secret_access_key } : { key } },
    });
  };
  return (
    <FormDialog title="Add a repository" action="Add" disabled={isNew && !values.saved} onSubmit={add}>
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
      <SelectField
        label="Encryption key"
        options={[
          ['new', 'Generate a new key'],
          ['file', 'Use a key file'],
        ]}
        {...bind('key')}
      />
      {isNew ? (
        <>
          <Secret label="Key" value={generated} />
          <div class="row">
            <Button small icon="download" onClick={() => saveFile(`${name || 'backup'}.key`, [`${generated}\n`])}>
              Download the key
            </Button>
          </div>
          <Checkbox
            label="I have stored the key outside this cluster"
            hint="It is shown only this once. Without it, nobody can restore the backups after the cluster is lost."
            {...bind('saved')}
          />
        </>
      ) : (
        <FileField
          label="Key file"
          hint="A repository that has backups needs the key that it was created with."
          onChange={setFile}
        />
      )}
    </FormDialog>
  );
}
