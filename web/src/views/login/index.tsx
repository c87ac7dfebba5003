import type { ComponentChildren } from 'preact';
import { useEffect, useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import { ApiError } from '../../api/error';
import { RequestOutage } from '../../shell/banner';
import { useQuery } from '../../state/query';
import { navigate } from '../../state/router';
import { session } from '../../state/session';
import { Button, ErrorNotice, Loading, SelectField, TextField, useForm, useSubmit } from '../../ui';

const OIDC_KEY = 'oidc-attempt';
const OPTIONS_RETRY_MS = 5000;

/** The frame of the pages that need no login. */
export function Gate({ title, children }: { title: string; children: ComponentChildren }) {
  useEffect(() => {
    document.title = 'Log in · Bellwether';
  }, []);
  return (
    <main class="gate">
      <img src="/icon.svg" alt="" width={44} height={44} />
      <h1>{title}</h1>
      <div class="card stack">{children}</div>
      <small>Bellwether</small>
    </main>
  );
}

export function Login() {
  const { data: options, error } = useQuery(() => ok(api.GET('/login')), [], { everyMs: OPTIONS_RETRY_MS });
  return (
    <Gate title={options ? `Log in to ${options.cluster}` : 'Log in'}>
      {error?.outage && <RequestOutage error={error} />}
      <PasswordForm directories={options?.ldap ?? []} />
      {!!options?.oidc.length && <div class="divider">or</div>}
      {options?.oidc.map((name) => (
        <OidcForm key={name} name={name} />
      ))}
    </Gate>
  );
}

function PasswordForm({ directories }: { directories: string[] }) {
  const { values, bind } = useForm({ user: '', password: '', code: '', directory: '' });
  const [needsCode, setNeedsCode] = useState(false);
  const { busy, error, onSubmit } = useSubmit(async () => {
    const { password, code, directory } = values;
    const name = values.user.trim();
    const user = directory && !name.endsWith(`@${directory}`) ? `${name}@${directory}` : name;
    const reply = await ok(api.POST('/login', { body: { user, password, code, cookie: true } }));
    if (reply.code_required) setNeedsCode(true);
    else session.set(reply.session);
  });
  useEffect(() => document.querySelector<HTMLElement>(needsCode ? '[inputmode]' : 'input')?.focus(), [needsCode]);
  return (
    <form class="stack" onSubmit={onSubmit}>
      <TextField label="User" required autocomplete="username" {...bind('user')} />
      <TextField label="Password" type="password" required autocomplete="current-password" {...bind('password')} />
      {directories.length > 0 && (
        <SelectField label="Directory" options={[['', 'Local users'], ...directories]} {...bind('directory')} />
      )}
      {needsCode && (
        <TextField
          label="Code"
          hint="The six digits that your authenticator app shows."
          required
          pattern="[0-9]{6}"
          inputMode="numeric"
          autocomplete="one-time-code"
          {...bind('code')}
        />
      )}
      <ErrorNotice error={error} />
      <Button submit kind="primary" busy={busy}>
        Log in
      </Button>
    </form>
  );
}

interface Attempt {
  attempt: string;
  /** The view that the user wanted. */
  back: string;
}

function OidcForm({ name }: { name: string }) {
  const { busy, error, onSubmit } = useSubmit(async () => {
    const body = { name, redirect_url: `${location.origin}/oidc/callback` };
    const { url, attempt } = await ok(api.POST('/login/oidc/begin', { body }));
    const back = location.origin + location.pathname + location.search;
    sessionStorage.setItem(OIDC_KEY, JSON.stringify({ attempt, back } satisfies Attempt));
    location.assign(url);
  });
  return (
    <form class="stack" onSubmit={onSubmit}>
      <ErrorNotice error={error} />
      <Button submit icon="key" busy={busy}>
        Continue with {name}
      </Button>
    </form>
  );
}

async function finishOidc(): Promise<void> {
  const query = new URLSearchParams(location.search);
  const kept = JSON.parse(sessionStorage.getItem(OIDC_KEY) ?? 'null') as Attempt | null;
  sessionStorage.removeItem(OIDC_KEY);
  if (!kept) throw new ApiError('oidc', 'No login was begun in this tab.', 'Begin again.');
  const refusal = query.get('error_description') ?? query.get('error');
  if (refusal) throw new ApiError('oidc', 'The provider refused the login.', refusal);
  const body = { attempt: kept.attempt, code: query.get('code'), state: query.get('state'), cookie: true };
  session.set((await ok(api.POST('/login/oidc/finish', { body }))).session);
  navigate(kept.back, { replace: true });
}

/** The page to which an OpenID Connect provider sends the browser back. */
export function OidcCallback() {
  const { error } = useQuery(finishOidc, [], { live: false });
  return (
    <Gate title="Log in">
      {error ? <ErrorNotice error={error} /> : <Loading text="Completing the login…" />}
      {error && <Button href="/">Back to the login</Button>}
    </Gate>
  );
}
