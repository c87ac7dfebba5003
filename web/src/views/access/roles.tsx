import { api, ok } from '../../api/client';
import type { Permission, Schema } from '../../api/types';
import { useQuery } from '../../state/query';
import { Card, Checkbox, FormDialog, Icon, Loaded, Menu, Notice, Table, Tag, TextField, useForm } from '../../ui';
import { AddButton, confirmItem, dialogItem } from '../shared/actions';
import { NameField } from '../shared/fields';

type Role = Schema<'Role'>;
type Catalog = Pick<Schema<'ListRolesReply'>, 'roles' | 'permissions'>;

export function Roles() {
  const query = useQuery(() => ok(api.GET('/roles')));
  return <Loaded query={query}>{(catalog) => <Matrix catalog={catalog} />}</Loaded>;
}

function Matrix({ catalog }: { catalog: Catalog }) {
  const actions = (role: Role) => [
    !role.built_in && dialogItem('Edit', 'edit', <EditRole catalog={catalog} role={role} />),
    dialogItem('Copy', 'copy', <EditRole catalog={catalog} role={{ ...role, name: '' }} />),
    !role.built_in &&
      confirmItem({
        action: 'Delete',
        subject: `role ${role.name}`,
        consequence: 'The role is deleted permanently. The cluster refuses this while a grant or a token uses it.',
        run: () => api.DELETE('/roles/{name}', { params: { path: { name: role.name } } }),
      }),
  ];
  const column = (role: Role) => ({
    title: role.name,
    head: () => (
      <>
        {role.name} <Menu small label={`Actions for ${role.name}`} items={actions(role)} />
      </>
    ),
    cell: ({ name }: Schema<'Permission'>) =>
      role.permissions.includes(name) && (
        <span class="tone-ok" role="img" aria-label="Allowed">
          <Icon name="check" />
        </span>
      ),
  });
  return (
    <Card
      title="Roles"
      description='The built-in roles cannot be changed. On a pool, only the permissions marked "pool" have an effect.'
      actions={
        <AddButton small dialog={<EditRole catalog={catalog} />}>
          Create role
        </AddButton>
      }
    >
      <Table
        label="Permissions of each role"
        rows={catalog.permissions}
        rowKey={(it) => it.name}
        columns={[
          {
            title: 'Permission',
            cell: (it) => (
              <>
                <span class="mono">{it.name}</span> {it.pooled && <Tag>pool</Tag>}
              </>
            ),
          },
          { title: 'What it allows', kind: 'text', cell: (it) => <span class="muted">{it.description}</span> },
          ...catalog.roles
            .toSorted((a, b) => Number(b.built_in) - Number(a.built_in) || a.permissions.length - b.permissions.length)
            .map(column),
        ]}
      />
    </Card>
  );
}

function EditRole({ catalog, role }: { catalog: Catalog; role?: Role }) {
  const { values, set, bind } = useForm({
    name: role?.name ?? '',
    description: role?.description ?? '',
    permissions: role?.permissions ?? [],
  });
  const { name, ...body } = values;
  const exists = !!role?.name;
  const taken = !exists && catalog.roles.some((it) => it.name === name);
  const toggle = (permission: Permission, on: boolean) =>
    set({ permissions: on ? [...body.permissions, permission] : body.permissions.filter((it) => it !== permission) });
  return (
    <FormDialog
      wide
      title={exists ? `Edit role ${name}` : 'Create a role'}
      action="Save"
      disabled={taken}
      onSubmit={() => api.PUT('/roles/{name}', { params: { path: { name } }, body })}
    >
      {exists && <Notice>The change applies at once to everyone who has this role.</Notice>}
      <div class="fields">
        <NameField fixed={exists} taken={taken} {...bind('name')} />
        <TextField label="Description" {...bind('description')} />
      </div>
      <fieldset class="field">
        <legend>Permissions</legend>
        <div class="fields">
          {catalog.permissions.map((it) => (
            <Checkbox
              key={it.name}
              label={it.name}
              hint={it.description}
              value={body.permissions.includes(it.name)}
              onChange={(on) => toggle(it.name, on)}
            />
          ))}
        </div>
      </fieldset>
    </FormDialog>
  );
}
