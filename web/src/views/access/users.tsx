import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { useQuery } from '../../state/query';
import { session } from '../../state/session';
import { act } from '../../state/toasts';
import { Badge, Card, Empty, FormDialog, Loaded, Table, TextField, Time, useForm, type MenuItem } from '../../ui';
import { AddButton, confirmItem, dialogItem, rowMenu } from '../shared/actions';
import { NameField, PoolField } from '../shared/fields';
import { Tags } from '../shared/lists';
import { showSecret } from '../shared/secret';
import { AddGrant, describeGrant, RoleField } from './grants';

type User = Schema<'User'>;

function showPassword({ user, password }: Schema<'UserReply'>): void {
  if (password)
    showSecret(
      `Password of ${user?.name ?? ''}`,
      'Password',
      password,
      'They can change it, and add a second factor, under Account.',
    );
}

function actions(user: User): (MenuItem | false)[] {
  const { name } = user;
  const params = { path: { name } };
  const edit = (body: Schema<'EditUserRequestInput'>) => ok(api.PATCH('/users/{name}', { params, body }));
  // One's own password and second factor are under Account. Changing them here would end the session that shows them.
  const other = name !== session.get()?.name;
  return [
    dialogItem('Grant a role', 'key', <AddGrant user={name} />),
    dialogItem('Edit description', 'edit', <Describe user={user} />),
    other &&
      user.disabled && {
        label: 'Enable',
        icon: 'check',
        onSelect: () => act(() => edit({ disabled: false }), `${name} can log in again`),
      },
    other &&
      confirmItem({
        action: 'Reset password',
        icon: 'restore',
        subject: `of ${name}`,
        consequence: 'Their password stops working and their sessions end. The new password is shown to you once.',
        run: () => edit({ password: '' }).then(showPassword),
      }),
    user.totp &&
      confirmItem({
        action: 'Remove second factor',
        icon: 'shield',
        subject: `of ${name}`,
        consequence: 'The password alone is then enough to log in.',
        run: () => edit({ remove_totp: true }),
      }),
    confirmItem({
      action: 'End sessions',
      icon: 'logout',
      subject: `of ${name}`,
      consequence: `${other ? 'They are' : 'You are'} logged out everywhere. API tokens stay valid.`,
      run: () => api.DELETE('/users/{name}/sessions', { params }),
    }),
    other &&
      !user.disabled &&
      confirmItem({
        action: 'Disable',
        icon: 'pause',
        subject: `user ${name}`,
        consequence: 'Their sessions end, and they cannot log in until you enable them again.',
        run: () => edit({ disabled: true }),
      }),
    other &&
      confirmItem({
        action: 'Delete',
        subject: `user ${name}`,
        typed: name,
        consequence:
          'Their grants, sessions and API tokens are deleted too. Scripts that use those tokens stop working.',
        run: () => api.DELETE('/users/{name}', { params }),
      }),
  ];
}

export function Users() {
  const query = useQuery(() => ok(api.GET('/users')));
  const empty = (
    <Empty icon="users" title="No local users">
      Keep at least one local administrator, who can log in when a directory is down.
    </Empty>
  );
  return (
    <Card
      title="Local users"
      description="Users of a directory need only a grant."
      actions={
        <AddButton small dialog={<CreateUser />}>
          Create user
        </AddButton>
      }
    >
      <Loaded query={query}>
        {({ users }) => (
          <Table
            label="Local users"
            rows={users}
            rowKey={(it) => it.name}
            empty={empty}
            columns={[
              {
                title: 'Name',
                kind: 'text',
                cell: (it) => (
                  <>
                    <span class="strong">{it.name}</span>
                    {it.description && <small>{it.description}</small>}
                  </>
                ),
              },
              {
                title: 'Status',
                cell: (it) => (it.disabled ? <Badge>Disabled</Badge> : <Badge tone="ok">Active</Badge>),
              },
              { title: 'Roles', kind: 'text', cell: (it) => <Tags names={it.grants.map(describeGrant)} none="None" /> },
              {
                title: 'Second factor',
                cell: (it) =>
                  it.totp && (
                    <Badge tone="ok" icon="protected">
                      On
                    </Badge>
                  ),
              },
              { title: 'Last login', cell: (it) => <Time ms={it.last_login_ms} /> },
              rowMenu((it: User) => it.name, actions),
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

export function CreateUser() {
  const { values, bind } = useForm({ name: '', description: '', password: '', role: 'viewer', pool: '' });
  return (
    <FormDialog
      title="Create a user"
      action="Create"
      onSubmit={() => ok(api.POST('/users', { body: values })).then(showPassword)}
    >
      <NameField {...bind('name')} />
      <TextField label="Description" placeholder="Such as their full name" {...bind('description')} />
      <TextField
        label="Password"
        type="password"
        autocomplete="new-password"
        minLength={10}
        maxLength={256}
        hint="At least 10 characters. Leave it empty to have one generated."
        {...bind('password')}
      />
      <RoleField {...bind('role')} />
      <PoolField {...bind('pool')} />
    </FormDialog>
  );
}

function Describe({ user: { name, description } }: { user: User }) {
  const { values, bind } = useForm({ description });
  return (
    <FormDialog
      title={`Edit user ${name}`}
      action="Save"
      onSubmit={() => api.PATCH('/users/{name}', { params: { path: { name } }, body: values })}
    >
      <TextField label="Description" {...bind('description')} />
    </FormDialog>
  );
}
