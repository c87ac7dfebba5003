import { api, ok } from '../../api/client';
import type { Node, Schema } from '../../api/types';
import { duration } from '../../format';
import { NodePhase } from '../../parts/states';
import { useQuery } from '../../state/query';
import { path, usePath } from '../../state/router';
import { can } from '../../state/session';
import { Badge, Button, Card, Empty, Loaded, Menu, openDialog, Page, Table, Tag } from '../../ui';
import { AddButton, rowMenu } from '../shared/actions';
import { nodeActions } from './actions';
import { NodePage, place, REFRESH_MS } from './detail';
import { WhatIf } from './forecast';
import { useLoadColumns } from './load';
import { AddHost, controllerRemoval } from './members';
import { LiveValidation, Validation } from './validation';

export default function Nodes() {
  const [, name] = usePath();
  return name ? <NodePage key={name} name={name} /> : <NodeList />;
}

function NodeList() {
  const query = useQuery(() => ok(api.GET('/nodes')), [], { everyMs: REFRESH_MS });
  const actions = (
    <>
      {can('node.maintain') && (
        <Button icon="check" onClick={() => openDialog(<Validation />)}>
          Validate cluster
        </Button>
      )}
      {can('node.maintain') && (
        <Button icon="play" onClick={() => openDialog(<LiveValidation />)}>
          Test with a guest…
        </Button>
      )}
      {can('cluster.manage') && (
        <a class="button" download href="/api/v1/cluster/support-bundle">
          Support bundle
        </a>
      )}
      <Button icon="flask" onClick={() => openDialog(<WhatIf />)}>
        What if…
      </Button>
      <AddButton allowed={can('cluster.manage')} dialog={<AddHost />}>
        Add host
      </AddButton>
    </>
  );
  return (
    <Page title="Nodes" description="The hosts that run VMs, and the controllers that decide." actions={actions}>
      <Card>
        <Loaded query={query}>{({ nodes }) => <NodeTable nodes={nodes} />}</Loaded>
      </Card>
      <Controllers />
    </Page>
  );
}

function NodeTable({ nodes }: { nodes: Node[] }) {
  const load = useLoadColumns();
  return (
    <Table
      label="Nodes"
      rows={nodes}
      rowKey={(node) => node.id}
      empty={<Empty icon="node" title="No nodes yet" />}
      columns={[
        {
          title: 'Node',
          cell: ({ name }) => (
            <a class="strong" href={path`/nodes/${name}`}>
              {name}
            </a>
          ),
        },
        {
          title: 'State',
          cell: (node) => [
            <NodePhase phase={node.phase} />,
            ' ',
            node.quarantine_left_s > 0 && <Badge tone="warn">Quarantined</Badge>,
          ],
        },
        ...load,
        { title: 'Fence proofs', cell: (node) => <Proofs node={node} /> },
        nodes.some(place) && { title: 'Location', cell: place },
        {
          title: 'Actions',
          kind: 'actions',
          cell: (node) => <Menu small label={`Actions for ${node.name}`} items={nodeActions(node)} />,
        },
      ]}
    />
  );
}

function Proofs({ node }: { node: Node }) {
  const available = new Set(node.proofs.filter((it) => it.after_ms !== null).map((it) => it.proof));
  if (available.size === 0) return <Badge tone="warn">None</Badge>;
  return (
    <>
      {[...available].map((proof) => (
        <Tag key={proof}>{proof}</Tag>
      ))}
    </>
  );
}

function role({ leader, voter, silent }: Schema<'ControllerStatus'>) {
  if (silent) return <Badge tone="error">Unreachable</Badge>;
  if (leader)
    return (
      <Badge tone="info" icon="bell">
        Leader
      </Badge>
    );
  return voter ? <Badge tone="ok">Follower</Badge> : <Badge tone="busy">Catching up</Badge>;
}

function Controllers() {
  const query = useQuery(() => ok(api.GET('/cluster')), [], { everyMs: REFRESH_MS });
  return (
    <Card title="Controllers" description="The cluster has a quorum while more than half of them are reachable.">
      <Loaded query={query}>
        {({ controllers }) => (
          <Table
            label="Controllers"
            rows={controllers}
            columns={[
              { title: 'Controller', cell: (it) => <span class="strong">{it.member?.name}</span> },
              { title: 'Role', cell: role },
              { title: 'Address', cell: (it) => <span class="mono">{it.member?.address}</span> },
              {
                title: 'Last contact',
                cell: (it) => !it.leader && it.heard_ms_ago !== null && `${duration(it.heard_ms_ago)} ago`,
              },
              { title: 'Release', cell: (it) => it.release },
              controllers.some(place) && { title: 'Location', cell: place },
              {
                title: 'Console',
                cell: ({ web_url }) => web_url.startsWith('https://') && <a href={web_url}>{web_url}</a>,
              },
              rowMenu(
                (it: Schema<'ControllerStatus'>) => `controller ${it.member?.name}`,
                ({ member }) => [
                  can('cluster.manage') && !!member && controllers.length > 1 && controllerRemoval(member.name),
                ],
              ),
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
