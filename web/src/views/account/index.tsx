import { api, ok } from '../../api/client';
import { ApiError } from '../../api/error';
import type { Schema } from '../../api/types';
import { useQuery } from '../../state/query';
import { toast } from '../../state/toasts';
import { Badge, Button, Card, Facts, FormDialog, Loaded, openDialog, Page, TextField, Time, useForm } from '../../ui';
import { Tags } from '../shared/lists';
import { Secret } from '../shared/secret';
import { describeGrant } from '../access/grants';
import { Tokens } from '../access/tokens';
import { QrCode } from './qr';

const KINDS: Record<string, string> = {
  local: 'Local user',
  ldap: 'LDAP directory',
  oidc: 'Single sign-on',
  token: 'API token',
};

export default function Account() {
  const query = useQuery(() => ok(api.GET('/session')));
  return (
    <Page title="Account">
      <Loaded query={query}>
        {({ name, kind, grants, expires_ms, totp }) => (
          <>
            <div class="columns">
              <Card title="Profile">
                <Facts
                  items={[
                    ['Name', name],
                    ['Login', KINDS[kind] ?? kind],
                    ['Roles', <Tags names={[...new Set(grants.map(describeGrant))]} none="None" />],
                    ['Session ends', <Time ms={expires_ms} />],
                  ]}
                />
              </Card>
              <Card title="Security">
                {kind === 'local' ? (
                  <Security totp={totp} />
                ) : (
                  <p class="muted">Your password and second factor are managed by your directory.</p>
                )}
              </Card>
            </div>
            <Tokens owner={name} />
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Security({ totp }: { totp: boolean }) {
  return (
    <>
      <Facts
        items={[
          [
            'Second factor',
            totp ? (
              <Badge tone="ok" icon="protected">
                On
              </Badge>
            ) : (
              <Badge tone="warn">Off</Badge>
            ),
          ],
        ]}
      />
      <p class="muted">
        {totp
          ? 'If you lose your authenticator, an administrator can remove the second factor.'
          : 'With a second factor, a login also needs a code from an authenticator app.'}
      </p>
      <div class="row">
        <Button onClick={() => openDialog(<ChangePassword />)}>Change password</Button>
        <Button onClick={() => openDialog(<BeginTotp />)}>
          {totp ? 'Replace authenticator' : 'Set up second factor'}
        </Button>
      </div>
    </>
  );
}

function ChangePassword() {
  const { values, bind } = useForm({ old_password: '', new_password: '', repeated: '' });
  const { repeated, ...body } = values;
  const change = async () => {
    if (repeated !== body.new_password)
      throw new ApiError('invalid_argument', 'The new passwords differ.', 'Type the same one twice.');
    await api.POST('/session/password', { body });
    toast('Password changed');
  };
  return (
    <FormDialog title="Change your password" action="Change" onSubmit={change}>
      <TextField
        label="Current password"
        type="password"
        autocomplete="current-password"
        required
        {...bind('old_password')}
      />
      <TextField
        label="New password"
        type="password"
        autocomplete="new-password"
        required
        minLength={10}
        maxLength={256}
        hint="At least 10 characters. Your other sessions will end."
        {...bind('new_password')}
      />
      <TextField
        label="Repeat the new password"
        type="password"
        autocomplete="new-password"
        required
        {...bind('repeated')}
      />
    </FormDialog>
  );
}

function BeginTotp() {
  const { values, bind } = useForm({ password: '' });
  const begin = async () => openDialog(<ConfirmTotp totp={await ok(api.POST('/session/totp', { body: values }))} />);
  return (
    <FormDialog title="Set up a second factor" action="Continue" onSubmit={begin}>
      <TextField label="Your password" type="password" autocomplete="current-password" required {...bind('password')} />
    </FormDialog>
  );
}

function ConfirmTotp({ totp }: { totp: Schema<'TotpSecret'> }) {
  const { values, bind } = useForm({ code: '' });
  return (
    <FormDialog
      title="Scan this with your authenticator app"
      action="Turn on"
      onSubmit={() => api.POST('/session/totp/confirm', { body: values }).then(() => toast('The second factor is on'))}
    >
      <QrCode label="QR code of the secret" text={totp.url} />
      <p>Or type this secret into the app. It is shown only this once.</p>
      <Secret label="Secret" value={totp.secret} />
      <TextField
        label="Code from the app"
        required
        inputMode="numeric"
        pattern="\d{6}"
        maxLength={6}
        autocomplete="one-time-code"
        {...bind('code')}
      />
    </FormDialog>
  );
}
