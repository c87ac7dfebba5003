import { api, ok } from '../../api/client';
import { byName } from '../../api/order';
import type { Schema } from '../../api/types';
import { count, plural, sentence } from '../../format';
import { useQuery } from '../../state/query';
import { navigate, path, usePath } from '../../state/router';
import { can } from '../../state/session';
import { Badge, Button, Card, Empty, Facts, Loaded, Menu, NotFound, Notice, openDialog, Page, Table } from '../../ui';
import { AddButton, confirmItem, dialogItem, rowMenu } from '../shared/actions';
import { vmLink } from '../shared/lists';
import { AddForward, CreateNetwork, EditAddressFilter, EditFirewall, KINDS, type Network } from './dialogs';

export default function Networks() {
  const [, name] = usePath();
  const query = useQuery(() => ok(api.GET('/networks')));
  if (name) {
    return (
      <Loaded query={query}>
        {({ networks }) => {
          const network = networks.find((it) => it.name === name);
          return network ? <Detail network={network} /> : <NotFound />;
        }}
      </Loaded>
    );
  }
  const create = (
    <AddButton allowed={can('network.manage')} dialog={<CreateNetwork />}>
      Create network
    </AddButton>
  );
  const empty = (
    <Empty icon="network" title="No networks yet">
      {can('network.manage')
        ? 'A NAT network gives VMs addresses and a way out, without any change to your switches.'
        : 'An administrator can create networks, and allow them in your pool.'}
    </Empty>
  );
  return (
    <Page
      title="Networks"
      description="Named networks are the same on every node, so VMs keep them when they migrate."
      actions={create}
    >
      <Card>
        <Loaded query={query}>
          {({ networks }) => (
            <Table
              label="Networks"
              rows={networks}
              rowKey={(it) => it.name}
              empty={empty}
              columns={[
                {
                  title: 'Name',
                  cell: (it) => (
                    <a class="strong" href={path`/networks/${it.name}`}>
                      {it.name}
                    </a>
                  ),
                },
                { title: 'Status', cell: (it) => <Health network={it} /> },
                { title: 'Kind', cell: (it) => KINDS[it.kind]?.label ?? it.kind },
                { title: 'Subnet or bridge', cell: (it) => <span class="mono">{it.subnet || bridgeOf(it)}</span> },
                { title: 'NICs', kind: 'number', cell: (it) => count(it.members.length) },
                { title: 'Forwards', kind: 'number', cell: (it) => it.forwards.length || '' },
                { title: 'Firewall rules', kind: 'number', cell: (it) => it.firewall.length || '' },
                rowMenu((it: Network) => it.name, actions),
              ]}
            />
          )}
        </Loaded>
      </Card>
    </Page>
  );
}

function bridgeOf({ bridge, vlan }: Network): string {
  return vlan ? `${bridge}, VLAN ${vlan}` : bridge;
}

function Health({ network: { problems } }: { network: Network }) {
  return problems.length > 0 ? (
    <Badge tone="error">{plural(problems.length, 'problem')}</Badge>
  ) : (
    <Badge tone="ok">Ready</Badge>
  );
}

function actions(network: Network) {
  const { name, members, kind } = network;
  const effect =
    kind === 'bridge'
      ? 'The bridge itself stays on the nodes.'
      : 'It is removed from every node, with its DHCP and DNS service.';
  return [
    can('network.firewall') && dialogItem('Edit firewall', 'shield', <EditFirewall network={network} />),
    can('network.firewall') &&
      kind !== 'bridge' &&
      dialogItem('Edit address filter', 'shield', <EditAddressFilter network={network} />),
    can('network.manage') &&
      confirmItem({
        action: 'Delete',
        subject: `network ${name}`,
        consequence:
          members.length > 0
            ? `It still has ${plural(members.length, 'NIC')}. The cluster refuses to delete it until no VM uses it.`
            : `The network and its firewall rules are deleted. ${effect}`,
        run: () => api.DELETE('/networks/{name}', { params: { path: { name } } }).then(() => navigate('/networks')),
      }),
  ];
}

function Detail({ network }: { network: Network }) {
  const routed = network.kind !== 'bridge';
  const exceptions = network.address_exceptions.map((it) => `${it.vm}: ${it.addresses}`);
  return (
    <Page
      title={network.name}
      parent={{ label: 'Networks', href: '/networks' }}
      badge={<Health network={network} />}
      description={KINDS[network.kind]?.text}
      actions={
        <Menu label="Actions" items={actions(network)}>
          Actions
        </Menu>
      }
    >
      {network.problems.map((problem) => (
        <Notice key={problem} tone="error">
          {problem}
        </Notice>
      ))}
      <div class="columns">
        <Card title="Settings">
          <Facts
            items={[
              ['Kind', KINDS[network.kind]?.label ?? network.kind],
              ['Bridge', bridgeOf(network)],
              routed && ['Subnet', network.subnet],
              routed && ['Addresses for VMs', network.range],
              routed && ['Gateway', network.gateway_address],
              routed && ['Served by node', network.gateway_node],
              routed && ['MTU', network.mtu],
              routed && ['Address filter', network.filter_addresses ? 'On' : 'Off'],
              exceptions.length > 0 && ['Exceptions', exceptions.join(', ')],
            ]}
          />
        </Card>
        <Firewall network={network} />
      </div>
      {network.kind === 'nat' && <Forwards network={network} />}
      <Card title="Members">
        <Table
          label="Members"
          rows={network.members.toSorted(byName)}
          empty={
            <Empty icon="vm" title="No VM is on this network">
              Choose it when you create a VM or add a NIC.
            </Empty>
          }
          columns={[
            { title: 'VM', cell: (it) => <a href={vmLink(it.vm)}>{it.vm}</a> },
            routed && { title: 'Address', cell: (it) => <span class="mono">{it.address}</span> },
            { title: 'MAC address', cell: (it) => <span class="mono">{it.mac}</span> },
          ]}
        />
      </Card>
    </Page>
  );
}

function Firewall({ network }: { network: Network }) {
  const edit = can('network.firewall') && (
    <Button small onClick={() => openDialog(<EditFirewall network={network} />)}>
      Edit rules
    </Button>
  );
  return (
    <Card title="Firewall" description="The first rule that matches decides. Other traffic is accepted." actions={edit}>
      <Table
        label="Firewall rules"
        rows={network.firewall.map((rule) => rule.split(','))}
        empty={<Empty icon="shield" title="All traffic is accepted" />}
        columns={[
          { title: 'Direction', cell: ([direction = '']) => sentence(direction) },
          {
            title: 'Action',
            cell: ([, action = '']) => <Badge tone={action === 'accept' ? 'ok' : 'error'}>{sentence(action)}</Badge>,
          },
          {
            title: 'Traffic',
            kind: 'text',
            cell: (rule) => <span class="mono">{rule.slice(2).join(' ') || 'any'}</span>,
          },
        ]}
      />
    </Card>
  );
}

function Forwards({ network }: { network: Network }) {
  type Forward = Schema<'PortForward'>;
  const add = can('network.manage') && (
    <Button small onClick={() => openDialog(<AddForward network={network} />)}>
      Add forward
    </Button>
  );
  const removal = ({ protocol, port, vm }: Forward) =>
    can('network.manage') &&
    confirmItem({
      action: 'Remove',
      subject: `the forward of port ${port}`,
      consequence: `Clients can no longer reach ${vm} through ${protocol.toUpperCase()} port ${port} of the nodes.`,
      run: () =>
        api.DELETE('/networks/{network}/forwards/{forward_protocol}/{forward_port}', {
          params: { path: { network: network.name, forward_protocol: protocol, forward_port: port } },
        }),
    });
  return (
    <Card title="Port forwards" actions={add}>
      <Table
        label="Port forwards"
        rows={network.forwards}
        empty={
          <Empty icon="arrow" title="No port forwards">
            A forward makes a port of a VM reachable at every node.
          </Empty>
        }
        columns={[
          { title: 'Port of the nodes', cell: (it) => `${it.port}/${it.protocol}` },
          { title: 'VM', cell: (it) => <a href={vmLink(it.vm)}>{it.vm}</a> },
          { title: 'Port of the VM', cell: (it) => it.to_port },
          rowMenu(
            (it: Forward) => `${it.port}/${it.protocol}`,
            (it) => [removal(it)],
          ),
        ]}
      />
    </Card>
  );
}
