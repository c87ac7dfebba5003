import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { useQuery } from '../../state/query';
import { can, session } from '../../state/session';
import { Badge, Card, Empty, FormDialog, Loaded, NumberField, Table, Tag, Time, useForm } from '../../ui';
import { AddButton, confirmItem, rowMenu } from '../shared/actions';
import { NameField, PoolField } from '../shared/fields';
import { showSecret } from '../shared/secret';
import { RoleField, scope } from './grants';

type Token = Schema<'ApiToken'>;

const DAY_S = 86_400;

function Expiry({ token }: { token: Token }) {
  if (token.expired) return <Badge tone="warn">Expired</Badge>;
  if (token.suspended) return <Badge tone="warn">Suspended</Badge>;
  if (token.owner_inactive) return <Badge tone="warn">Owner inactive</Badge>;
  return <Time ms={token.expires_ms} />;
}

/** With `owner`, only that user's tokens. */
export function Tokens({ owner }: { owner?: string }) {
  const query = useQuery(() => ok(api.GET('/tokens')));
  const revocation = ({ name }: Token) =>
    confirmItem({
      action: 'Revoke',
      subject: `token ${name}`,
      consequence: 'Whatever uses this token loses its access at once. This cannot be undone.',
      run: () => api.DELETE('/tokens/{name}', { params: { path: { name } } }),
    });
  const empty = (
    <Empty icon="key" title="No API tokens">
      A token lets a script, PowerShell or Prometheus use the API without a password.
    </Empty>
  );
  return (
    <Card
      title="API tokens"
      actions={
        <AddButton small dialog={<CreateToken />}>
          Create token
        </AddButton>
      }
    >
      <Loaded query={query}>
        {({ tokens }) => (
          <Table
            label="API tokens"
            rows={tokens.filter((it) => !owner || it.created_by === owner)}
            rowKey={(it) => it.name}
            empty={empty}
            columns={[
              { title: 'Name', cell: (it) => <span class="strong">{it.name}</span> },
              { title: 'Role', cell: (it) => <Tag>{it.role}</Tag> },
              { title: 'Applies to', cell: scope },
              !owner && { title: 'Created by', cell: (it) => it.created_by },
              { title: 'Created', cell: (it) => <Time ms={it.created_at_ms} /> },
              {
                title: 'Expires',
                cell: (it) => <Expiry token={it} />,
              },
              rowMenu(
                (it: Token) => it.name,
                (it) => [revocation(it)],
              ),
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

function CreateToken() {
  const [first] = session.get()?.grants ?? [];
  const { values, bind } = useForm({
    name: '',
    role: 'viewer',
    pool: can('vm.view') ? '' : (first?.pool ?? ''),
    days: 90,
  });
  const { days, ...rest } = values;
  const create = async () => {
    const { token } = await ok(api.POST('/tokens', { body: { ...rest, valid_s: days * DAY_S } }));
    showSecret(
      `Token ${rest.name}`,
      'Token',
      token,
      <>
        Send it in the header <code>Authorization: Bearer TOKEN</code>.
      </>,
    );
  };
  return (
    <FormDialog title="Create an API token" action="Create" onSubmit={create}>
      <NameField {...bind('name')} />
      <RoleField {...bind('role')} />
      <div class="fields">
        <PoolField {...bind('pool')} />
        <NumberField label="Valid for (days)" required min={1} max={3650} {...bind('days')} field="valid_s" />
      </div>
      <p class="muted">A token cannot have more rights than you have.</p>
    </FormDialog>
  );
}
