import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { useQuery } from '../../state/query';
import { session } from '../../state/session';
import { Card, Empty, FormDialog, Loaded, Notice, SelectField, Table, TextField, useForm } from '../../ui';
import { AddButton, confirmItem, rowMenu } from '../shared/actions';
import { PoolField } from '../shared/fields';

type Grant = Schema<'RoleGrant'>;

export function describeGrant({ role, pool }: { role: string; pool: string }): string {
  return pool ? `${role} on ${pool}` : role;
}

export function scope({ pool }: { pool: string }): string {
  return pool ? `Pool ${pool}` : 'The whole cluster';
}

interface RoleProps {
  value: string;
  onChange: (value: string) => void;
}

export function RoleField(bound: RoleProps) {
  const roles = useQuery(() => ok(api.GET('/roles')), [], { live: false }).data?.roles;
  return (
    <SelectField
      label="Role"
      options={roles?.map((it) => it.name) ?? [bound.value]}
      hint={roles?.find((it) => it.name === bound.value)?.description}
      {...bound}
    />
  );
}

export function Grants() {
  const query = useQuery(() => ok(api.GET('/grants')));
  const who = (it: Grant) => it.user || it.group;
  const isMine = (grant: Grant) =>
    session.get()?.grants.some((it) => who(it) === who(grant) && describeGrant(it) === describeGrant(grant));
  const removal = (grant: Grant) =>
    confirmItem({
      action: 'Remove',
      subject: `${describeGrant(grant)} from ${who(grant)}`,
      consequence: `The role is taken away at once, also from open sessions.${isMine(grant) ? ' This is one of your own grants: you may lose access to this page.' : ''}`,
      run: () => api.DELETE('/grants', { params: { query: grant } }),
    });
  return (
    <Card
      title="Grants"
      description="A grant gives a role to a user or a directory group."
      actions={
        <AddButton small dialog={<AddGrant />}>
          Grant a role
        </AddButton>
      }
    >
      <Loaded query={query}>
        {({ grants }) => (
          <Table
            label="Grants"
            rows={grants}
            empty={
              <Empty icon="key" title="No grants">
                Without one, only administrator certificates have access.
              </Empty>
            }
            columns={[
              { title: 'Who', cell: (it) => <span class="strong">{who(it)}</span> },
              { title: 'Kind', cell: (it) => (it.group ? 'Group' : 'User') },
              { title: 'Role', cell: (it) => <a href="/access/roles">{it.role}</a> },
              { title: 'Applies to', cell: scope },
              rowMenu(
                (it: Grant) => `${describeGrant(it)} of ${who(it)}`,
                (it) => [removal(it)],
              ),
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

export function AddGrant({ user = '' }: { user?: string }) {
  const { values, bind } = useForm({ kind: 'user', name: user, role: 'viewer', pool: '' });
  const { kind, name, role, pool } = values;
  const body = { role, pool, ...(kind === 'user' ? { user: name } : { group: name }) };
  return (
    <FormDialog title="Grant a role" action="Grant" onSubmit={() => api.POST('/grants', { body })}>
      <div class="fields">
        <SelectField
          label="To"
          options={[
            ['user', 'A user'],
            ['group', 'A directory group'],
          ]}
          {...bind('kind')}
        />
        <TextField
          label="Name"
          required
          hint={kind === 'user' ? 'A local user, or USER@DIRECTORY' : 'GROUP@DIRECTORY'}
          {...bind('name')}
        />
      </div>
      <RoleField {...bind('role')} />
      <PoolField {...bind('pool')} />
      {role === 'admin' && !pool && (
        <Notice tone="warn">This gives full control of the cluster and of every VM's data.</Notice>
      )}
    </FormDialog>
  );
}
