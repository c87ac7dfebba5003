import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { now } from '../../state/live';
import { useQuery } from '../../state/query';
import { Badge, Button, Card, Confirm, Empty, Loaded, openDialog, Table, Time, useForm } from '../../ui';
import { confirmItem, rowMenu } from '../shared/actions';
import { NameField } from '../shared/fields';

type Certificate = Schema<'AdminCertificate'>;

function revocation({ name, serial, revoked_ms }: Certificate) {
  return (
    !revoked_ms &&
    !!serial &&
    confirmItem({
      action: 'Revoke',
      subject: `this certificate of ${name}`,
      typed: name,
      consequence: 'Every bell command and script that uses it is refused from now on. This cannot be undone.',
      run: () => api.POST('/certificates/revoke', { body: { serial } }),
    })
  );
}

function Status({ certificate: { revoked_ms, expires_ms } }: { certificate: Certificate }) {
  if (revoked_ms)
    return (
      <Badge tone="error">
        Revoked <Time ms={revoked_ms} />
      </Badge>
    );
  return expires_ms && expires_ms < now() ? <Badge>Expired</Badge> : <Badge tone="ok">Valid</Badge>;
}

export function Certificates() {
  const query = useQuery(() => ok(api.GET('/certificates')));
  const byName = (
    <Button small onClick={() => openDialog(<RevokeByName />)}>
      Revoke by name
    </Button>
  );
  return (
    <Card title="Administrator certificates" description="Each one has every permission." actions={byName}>
      <Loaded query={query}>
        {({ certificates }) => (
          <Table
            label="Administrator certificates"
            rows={certificates}
            empty={
              <Empty icon="shield" title="No certificate has been used">
                A certificate is listed from its first use.
              </Empty>
            }
            columns={[
              { title: 'Name', cell: (it) => <span class="strong">{it.name}</span> },
              { title: 'Status', cell: (it) => <Status certificate={it} /> },
              { title: 'Serial', cell: (it) => it.serial && <span class="mono">{it.serial}</span> },
              { title: 'First used', cell: (it) => <Time ms={it.first_used_ms} /> },
              { title: 'Expires', cell: (it) => <Time ms={it.expires_ms} never="Unknown" /> },
              rowMenu(
                (it: Certificate) => `certificate ${it.serial} of ${it.name}`,
                (it) => [revocation(it)],
              ),
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

function RevokeByName() {
  const { values, bind } = useForm({ name: '' });
  return (
    <Confirm
      title="Revoke an administrator's certificates?"
      action="Revoke"
      onSubmit={() => api.POST('/certificates/revoke', { body: values })}
    >
      <p>
        All certificates that have been issued to this name so far are refused from now on, whether or not they have
        been used. This cannot be undone.
      </p>
      <NameField label="Administrator" {...bind('name')} />
    </Confirm>
  );
}
