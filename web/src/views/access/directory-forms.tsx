import type { ComponentChildren } from 'preact';
import { api } from '../../api/client';
import type { Schema } from '../../api/types';
import { words } from '../../format';
import { session } from '../../state/session';
import { Checkbox, FormDialog, Notice, TextField, useForm } from '../../ui';
import { CaField, NameField } from '../shared/fields';

export type Directory = Schema<'Directory'>;

interface Props {
  directory?: Directory;
  /** The names that are in use. */
  others: string[];
}

const KEPT = 'Leave it empty to keep the present one.';

function DirectoryDialog({
  directory,
  others,
  kind,
  settings,
  children,
}: Props & { kind: string; settings: Schema<'DirectoryInput'>; children: ComponentChildren }) {
  const {
    values: { name, ca_pem },
    bind,
  } = useForm({ name: directory?.name ?? '', ca_pem: directory?.ca_pem ?? '' });
  const taken = others.includes(name);
  const save = () => api.PUT('/directories/{name}', { params: { path: { name } }, body: { ...settings, ca_pem } });
  return (
    <FormDialog
      wide
      title={directory ? `Edit directory ${name}` : `Add ${kind}`}
      action="Connect and save"
      disabled={taken}
      onSubmit={save}
    >
      <NameField fixed={!!directory} taken={taken} {...bind('name')} />
      {children}
      <CaField {...bind('ca_pem')} />
    </FormDialog>
  );
}

export function EditLdap(props: Props) {
  const old = props.directory?.ldap;
  const { values, bind } = useForm({
    insecure: false,
    base_dn: '',
    bind_dn: '',
    active_directory: false,
    user_attribute: '',
    user_filter: '',
    group_base_dn: '',
    ...old,
    bind_password: '',
    urls: old?.urls.join(', ') ?? '',
  });
  return (
    <DirectoryDialog {...props} kind="an LDAP directory" settings={{ ldap: { ...values, urls: words(values.urls) } }}>
      <div class="fields">
        <TextField
          label="Servers"
          required
          placeholder="ldaps://dc1.example.org"
          hint="Separated by commas, and tried in order"
          {...bind('urls')}
        />
        <TextField label="Base DN" required placeholder="dc=example,dc=org" {...bind('base_dn')} />
      </div>
      <Checkbox
        label="This is Active Directory"
        hint="Uses its attribute names, and follows nested groups."
        {...bind('active_directory')}
      />
      <div class="fields">
        <TextField label="Account that searches" placeholder="Anonymous" {...bind('bind_dn')} />
        <TextField
          label="Its password"
          type="password"
          autocomplete="new-password"
          hint={old && KEPT}
          {...bind('bind_password')}
        />
      </div>
      <div class="fields">
        <TextField
          label="Login attribute"
          placeholder={values.active_directory ? 'sAMAccountName' : 'uid'}
          {...bind('user_attribute')}
        />
        <TextField label="Filter for users" placeholder="None" {...bind('user_filter')} />
        <TextField label="Base DN of groups" placeholder="As above" {...bind('group_base_dn')} />
      </div>
      <Checkbox
        label="Use ldap:// without StartTLS"
        hint="Passwords then cross the network unencrypted."
        {...bind('insecure')}
      />
    </DirectoryDialog>
  );
}

export function EditOidc(props: Props) {
  const old = props.directory?.oidc;
  const { values, bind } = useForm({
    issuer: '',
    client_id: '',
    user_claim: '',
    groups_claim: '',
    ...old,
    client_secret: '',
    scopes: old?.scopes.join(' ') ?? '',
  });
  const callbacks = [...new Set([location.origin, ...(session.get()?.web_urls ?? [])])].map(
    (url) => `${url}/oidc/callback`,
  );
  return (
    <DirectoryDialog
      {...props}
      kind="an OpenID Connect provider"
      settings={{ oidc: { ...values, scopes: words(values.scopes) } }}
    >
      <TextField label="Issuer" type="url" required placeholder="https://login.example.org" {...bind('issuer')} />
      <div class="fields">
        <TextField label="Client ID" required {...bind('client_id')} />
        <TextField
          label="Client secret"
          type="password"
          autocomplete="new-password"
          hint={old ? KEPT : 'Empty for a public client'}
          {...bind('client_secret')}
        />
      </div>
      <div class="fields">
        <TextField label="Scopes" placeholder="profile email" {...bind('scopes')} />
        <TextField label="Claim with the name" placeholder="preferred_username" {...bind('user_claim')} />
        <TextField label="Claim with the groups" placeholder="groups" {...bind('groups_claim')} />
      </div>
      <Notice title="Register these redirect URLs at the provider">
        {callbacks.map((url) => (
          <div key={url} class="mono">
            {url}
          </div>
        ))}
      </Notice>
    </DirectoryDialog>
  );
}
