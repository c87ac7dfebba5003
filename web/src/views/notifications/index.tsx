import { api, ok } from '../../api/client';
import { count, sentence } from '../../format';
import { useQuery } from '../../state/query';
import { act } from '../../state/toasts';
import { Badge, Card, Empty, Loaded, Page, Table, Tag, Time, type MenuItem } from '../../ui';
import { AddButton, confirmItem, dialogItem, rowMenu } from '../shared/actions';
import { EditTarget, LEVELS, type Target } from './form';

/** Deliveries change nothing in the cluster. */
const POLL_MS = 5000;

export default function Notifications() {
  const query = useQuery(() => ok(api.GET('/notifications')), [], { everyMs: POLL_MS });
  const names = query.data?.notifications.map((it) => it.name) ?? [];
  const empty = (
    <Empty icon="bell" title="Nobody is notified">
      Add a webhook or a mail address to hear about failed nodes, failovers and failed backups.
    </Empty>
  );
  return (
    <Page
      title="Notifications"
      description="Events are sent by webhook or mail. A delivery that fails is retried."
      actions={<AddButton dialog={<EditTarget others={names} />}>Add target</AddButton>}
    >
      <Card>
        <Loaded query={query}>
          {({ notifications }) => (
            <Table
              label="Notification targets"
              rows={notifications}
              rowKey={(it) => it.name}
              empty={empty}
              columns={[
                { title: 'Name', cell: (it) => <span class="strong">{it.name}</span> },
                { title: 'Status', kind: 'text', cell: (it) => <Status target={it} /> },
                {
                  title: 'Destination',
                  kind: 'text',
                  cell: ({ mail, webhook }) => (
                    <>
                      <Tag>{mail ? 'Mail' : 'Webhook'}</Tag> {mail?.to.join(', ') ?? webhook?.url}
                    </>
                  ),
                },
                {
                  title: 'Events',
                  kind: 'text',
                  cell: (it) => (
                    <>
                      {LEVELS[it.level || 'warn']}
                      <small>{filters(it)}</small>
                    </>
                  ),
                },
                { title: 'Last sent', cell: (it) => <Time ms={it.last_sent_ms} /> },
                rowMenu((it: Target) => it.name, actions),
              ]}
            />
          )}
        </Loaded>
      </Card>
    </Page>
  );
}

function filters({ nodes, vms, pools, text }: Target): string {
  const about = [...nodes, ...vms, ...pools.map((pool) => `pool ${pool}`)].join(', ');
  return sentence([about && `about ${about}`, text && `containing "${text}"`].filter(Boolean).join(', '));
}

function Status({ target: { last_error, pending, last_sent_ms } }: { target: Target }) {
  if (last_error)
    return (
      <>
        <Badge tone="error">Failing{pending > 0 && `, ${count(pending)} waiting`}</Badge>
        <small>{sentence(last_error)}</small>
      </>
    );
  if (pending > 0) return <Badge tone="busy">Sending {count(pending)}</Badge>;
  return last_sent_ms ? <Badge tone="ok">Delivered</Badge> : <Badge>Nothing sent yet</Badge>;
}

function actions(target: Target): MenuItem[] {
  const params = { path: { name: target.name } };
  return [
    {
      label: 'Send a test',
      icon: 'flask',
      onSelect: () =>
        act(
          () => api.POST('/notifications/{name}/test', { params, body: {} }),
          `${target.name} accepted the test message`,
        ),
    },
    dialogItem('Edit', 'edit', <EditTarget target={target} others={[]} />),
    confirmItem({
      action: 'Delete',
      subject: `target ${target.name}`,
      consequence: 'It gets no more notifications, including those that are still waiting.',
      run: () => api.DELETE('/notifications/{name}', { params }),
    }),
  ];
}
