import { api } from '../../api/client';
import type { Schema } from '../../api/types';
import { words } from '../../format';
import { Checkbox, FormDialog, SelectField, TextArea, TextField, useForm } from '../../ui';
import { CaField, NameField } from '../shared/fields';
import { VmPicker } from '../shared/vm-picker';

export type Target = Schema<'Notification'>;

export const LEVELS: Record<string, string> = { error: 'Only errors', warn: 'Warnings and errors', info: 'All events' };

/** Lists show only the start of a webhook's URL, so the form never sends that back. */
function useWebhook(old?: Schema<'WebhookSettings'> | null) {
  const exists = !!old;
  const names = old?.header_names.join(', ') ?? '';
  const { values, bind } = useForm({ url: '', secret: '', headers: '', clear_headers: false });
  const fields = (
    <>
      <div class="fields">
        <TextField
          label="URL"
          type="url"
          required={!exists}
          placeholder={exists ? 'Unchanged' : 'https://hooks.example.org/…'}
          hint="For a login, write USER:PASSWORD@ before the host"
          {...bind('url')}
        />
        <TextField
          label="Signing key"
          type="password"
          autocomplete="new-password"
          placeholder={exists ? 'Unchanged' : 'None'}
          {...bind('secret')}
        />
      </div>
      <TextArea
        label="Headers"
        rows={2}
        placeholder={names ? `Unchanged: ${names}` : 'None'}
        hint="One on each line, as Name: value"
        {...bind('headers')}
      />
      {names && <Checkbox label="Remove the present headers" {...bind('clear_headers')} />}
    </>
  );
  const headers = values.headers.split('\n').filter((line) => line.trim());
  return { fields, body: { webhook: { ...values, headers } } };
}

function useMail(old?: Schema<'MailSettings'> | null) {
  const { values, bind } = useForm({
    server: '',
    insecure: false,
    user: '',
    from: '',
    ...old,
    password: '',
    to: old?.to.join(', ') ?? '',
  });
  const fields = (
    <>
      <div class="fields">
        <TextField
          label="Mail server"
          required
          placeholder="smtps://mail.example.org"
          hint="smtp:// uses STARTTLS"
          {...bind('server')}
        />
        <TextField label="User" placeholder="None" {...bind('user')} />
        <TextField
          label="Password"
          type="password"
          autocomplete="new-password"
          placeholder={old ? 'Unchanged' : ''}
          {...bind('password')}
        />
      </div>
      <div class="fields">
        <TextField label="From" required {...bind('from')} />
        <TextField label="To" required hint="Addresses, separated by commas" {...bind('to')} />
      </div>
      <Checkbox
        label="Use smtp:// without STARTTLS"
        hint="The mail then crosses the network unencrypted."
        {...bind('insecure')}
      />
    </>
  );
  return { fields, body: { mail: { ...values, to: words(values.to) } } };
}

export function EditTarget({ target, others }: { target?: Target; others: string[] }) {
  const { values, bind } = useForm({
    name: target?.name ?? '',
    kind: target?.mail ? 'mail' : 'webhook',
    level: target?.level || 'warn',
    nodes: target?.nodes.join(', ') ?? '',
    vms: target?.vms ?? [],
    pools: target?.pools.join(', ') ?? '',
    text: target?.text ?? '',
    ca_pem: target?.ca_pem ?? '',
  });
  const [webhook, mail] = [useWebhook(target?.webhook), useMail(target?.mail)];
  const { name, kind, ...rest } = values;
  const channel = kind === 'mail' ? mail : webhook;
  const body = { ...rest, ...channel.body, nodes: words(rest.nodes), pools: words(rest.pools) };
  const taken = others.includes(name);
  return (
    <FormDialog
      wide
      title={target ? `Edit target ${name}` : 'Add a notification target'}
      action="Save"
      disabled={taken}
      onSubmit={() => api.PUT('/notifications/{name}', { params: { path: { name } }, body })}
    >
      <div class="fields">
        <NameField fixed={!!target} taken={taken} {...bind('name')} />
        <SelectField
          label="Send by"
          options={[
            ['webhook', 'Webhook'],
            ['mail', 'Mail'],
          ]}
          {...bind('kind')}
        />
        <SelectField label="Events" options={Object.entries(LEVELS)} {...bind('level')} />
      </div>
      {channel.fields}
      <div class="fields">
        <TextField label="Only about these nodes" placeholder="Any" {...bind('nodes')} />
        <VmPicker label="Or these VMs" anyName placeholder="Any" {...bind('vms')} />
        <TextField label="Or these pools" placeholder="Any" {...bind('pools')} />
        <TextField label="Only with this text" placeholder="Any" {...bind('text')} />
      </div>
      <CaField {...bind('ca_pem')} />
    </FormDialog>
  );
}
