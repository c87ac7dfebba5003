import { useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import { useQuery } from '../../state/query';
import { Badge, Button, Card, Dialog, Empty, Facts, Loaded, Menu, Notice, Table, TextField } from '../../ui';
import { confirmItem, dialogItem, rowMenu } from '../shared/actions';
import { Tags } from '../shared/lists';
import { EditLdap, EditOidc, type Directory } from './directory-forms';
import { describeGrant } from './grants';

export function Directories() {
  const query = useQuery(() => ok(api.GET('/directories')));
  const names = query.data?.directories.map((it) => it.name) ?? [];
  const add = (
    <Menu
      small
      kind="primary"
      label="Add directory"
      items={[
        dialogItem('LDAP or Active Directory', 'users', <EditLdap others={names} />),
        dialogItem('OpenID Connect', 'site', <EditOidc others={names} />),
      ]}
    >
      Add directory
    </Menu>
  );
  const actions = (directory: Directory) => {
    const Edit = directory.ldap ? EditLdap : EditOidc;
    return [
      dialogItem('Test', 'flask', <Test directory={directory} />),
      dialogItem('Edit', 'edit', <Edit directory={directory} others={[]} />),
      confirmItem({
        action: 'Remove',
        subject: `directory ${directory.name}`,
        typed: directory.name,
        consequence:
          'Its users are logged out and can no longer log in. All grants to its users and groups are deleted.',
        run: () => api.DELETE('/directories/{name}', { params: { path: { name: directory.name } } }),
      }),
    ];
  };
  const empty = (
    <Empty icon="users" title="No directories">
      Let people log in with their LDAP, Active Directory or single sign-on account, and grant roles to their groups.
    </Empty>
  );
  return (
    <Card
      title="Directories"
      description="Their users are named USER@DIRECTORY, and their groups GROUP@DIRECTORY."
      actions={add}
    >
      <Loaded query={query}>
        {({ directories }) => (
          <Table
            label="Directories"
            rows={directories}
            rowKey={(it) => it.name}
            empty={empty}
            columns={[
              { title: 'Name', cell: (it) => <span class="strong">{it.name}</span> },
              {
                title: 'Kind',
                cell: ({ ldap }) => (!ldap ? 'OpenID Connect' : ldap.active_directory ? 'Active Directory' : 'LDAP'),
              },
              {
                title: 'Server',
                kind: 'text',
                cell: ({ ldap, oidc }) => (
                  <>
                    <span class="mono">{ldap?.urls.join(', ') ?? oidc?.issuer}</span>{' '}
                    {ldap?.insecure && <Badge tone="warn">Unencrypted</Badge>}
                  </>
                ),
              },
              {
                title: 'Base DN or client',
                kind: 'text',
                cell: ({ ldap, oidc }) => <span class="mono">{ldap?.base_dn ?? oidc?.client_id}</span>,
              },
              rowMenu((it: Directory) => it.name, actions),
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

function Test({ directory: { name, ldap } }: { directory: Directory }) {
  const [typed, setTyped] = useState('');
  const [user, setUser] = useState('');
  const query = useQuery(
    () => ok(api.POST('/directories/{name}/test', { params: { path: { name } }, body: { user } })),
    [user],
    { live: false },
  );
  const lookUp = (event: Event) => {
    event.preventDefault();
    setUser(typed);
  };
  return (
    <Dialog title={`Test directory ${name}`}>
      {ldap && (
        <form class="stack" onSubmit={lookUp}>
          <TextField
            label="User"
            hint="Shows the groups and roles that this user would get."
            value={typed}
            onChange={setTyped}
          />
          <div class="row">
            <Button submit>Look up</Button>
          </div>
        </form>
      )}
      <Loaded query={query}>
        {({ server, dn, groups, grants }) => (
          <>
            <Notice tone="ok">{server} answered.</Notice>
            {user && (
              <Facts
                items={[
                  ['Entry', dn],
                  ['Groups', <Tags names={groups} none="None" />],
                  ['Roles', <Tags names={grants.map(describeGrant)} none="None, so they cannot log in" />],
                ]}
              />
            )}
          </>
        )}
      </Loaded>
    </Dialog>
  );
}
