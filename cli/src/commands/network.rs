//! `bell network …`, `bell vm firewall` and `bell vm quarantine`.

mod firewall;
mod view;

use bellwether_proto::v1;
use serde_json::json;

pub use firewall::{quarantine, vm_firewall};

use super::Session;
use crate::args::{
    FilterAddressesArgs, ForwardCommand, ForwardedPort, NetworkCommand, NetworkCreateArgs,
    NetworkKind,
};
use crate::client::{Cluster, Networks};
use crate::exit::{Exit, Failure, Subject};
use crate::output::{ToJson, escape};

/// The first cluster version with address filters.
pub const ADDRESS_FILTER_VERSION: u32 = 4;

pub async fn run(session: &Session<'_>, command: NetworkCommand) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    match command {
        NetworkCommand::List => {
            let networks = all(&cluster).await?;
            let empty = "no networks yet; create one with `bell network create default`";
            session.output.table(&networks.to_json(), &view::table(&networks), empty)
        }
        NetworkCommand::Show { network } => {
            let network = get(&cluster, &network).await?;
            session.output.result(&network.to_json(), || view::sheet(&network))
        }
        NetworkCommand::Create(args) => create(session, &cluster, args).await,
        NetworkCommand::Delete { network } => delete(session, &cluster, network).await,
        NetworkCommand::Forward(ForwardCommand::Add { from, vm, to_port }) => {
            add_forward(session, &cluster, &from, &vm, to_port.unwrap_or(from.port)).await
        }
        NetworkCommand::Forward(ForwardCommand::Remove(from)) => {
            remove_forward(session, &cluster, &from).await
        }
        NetworkCommand::FilterAddresses(args) => filter_addresses(session, &cluster, args).await,
        NetworkCommand::Firewall { network, rules } => {
            firewall::of_network(session, &cluster, network, &rules).await
        }
    }
}

pub(super) async fn all(cluster: &Cluster) -> Result<Vec<v1::Network>, Failure> {
    list(cluster, "list the networks", v1::ListNetworksRequest::default()).await
}

async fn list(
    cluster: &Cluster,
    what: &str,
    request: v1::ListNetworksRequest,
) -> Result<Vec<v1::Network>, Failure> {
    let call = async |mut client: Networks| client.list_networks(request.clone()).await;
    Ok(cluster.query(what, &Subject::Cluster, call).await?.networks)
}

async fn get(cluster: &Cluster, name: &str) -> Result<v1::Network, Failure> {
    let request = v1::ListNetworksRequest { name: name.to_owned() };
    let networks = list(cluster, &format!("show network {name}"), request).await?;
    networks.into_iter().find(|network| network.name == name).ok_or_else(|| {
        Failure::new(Exit::NotFound, format!("there is no network `{name}`"))
            .remedy("`bell network list` shows the networks")
    })
}

async fn create(
    session: &Session<'_>,
    cluster: &Cluster,
    args: NetworkCreateArgs,
) -> Result<(), Failure> {
    let kind = match (args.kind, &args.bridge) {
        (NetworkKind::Bridge, _) => "bridge",
        (NetworkKind::Nat, None) => "nat",
        (NetworkKind::Isolated, None) => "isolated",
        (_, Some(_)) => {
            return Err(Failure::usage("--bridge is only for networks of the kind bridge")
                .remedy("add --kind bridge, or leave out --bridge"));
        }
    };
    let request = v1::CreateNetworkRequest {
        name: args.name,
        kind: kind.to_owned(),
        bridge: args.bridge.unwrap_or_default(),
        vlan: args.vlan.unwrap_or(0),
        subnet: args.subnet.map(|subnet| subnet.to_string()).unwrap_or_default(),
        range: args.range.map(|(first, last)| format!("{first}-{last}")).unwrap_or_default(),
        mtu: args.mtu.unwrap_or(0),
        firewall: Vec::new(),
        filter_addresses: args.filter_addresses,
    };
    let what = format!("create network {}", request.name);
    let call = async |mut client: Networks| client.create_network(request.clone()).await;
    let network = cluster.change(&what, &Subject::Cluster, call).await?;
    let name = &network.name;
    let place = view::place(&network);
    if request.filter_addresses && !network.filter_addresses {
        let message = format!(
            "the leader is too old for --filter-addresses; it created network {name} without the filter"
        );
        return Err(Failure::new(Exit::Conflict, message).remedy(format!(
            "upgrade the controllers, then run `bell network filter-addresses {name} on`"
        )));
    }
    let text = format!(
        "Created {kind} network {name} on {place}. Connect a VM with `--nic network={name}`."
    );
    report(session, &network, &text)
}

async fn filter_addresses(
    session: &Session<'_>,
    cluster: &Cluster,
    args: FilterAddressesArgs,
) -> Result<(), Failure> {
    let request = v1::SetAddressFilterRequest {
        network: args.network,
        enabled: args.enabled,
        keep_exceptions: args.allow.is_empty() && !args.clear,
        exceptions: args.allow,
    };
    let what = format!("set the address filter of network {}", request.network);
    let call = async |mut client: Networks| client.set_address_filter(request.clone()).await;
    let network = cluster.change(&what, &Subject::Cluster, call).await?;
    let name = &network.name;
    let count = network.address_exceptions.len();
    let text = if network.filter_addresses {
        format!(
            "The VMs of network {name} send only from their own IPv4 addresses, and no IPv6. Exceptions: {count}."
        )
    } else {
        format!("The VMs of network {name} can send from any address.")
    };
    report(session, &network, &text)
}

async fn delete(session: &Session<'_>, cluster: &Cluster, name: String) -> Result<(), Failure> {
    let request = v1::NetworkRequest { name: name.clone() };
    let call = async |mut client: Networks| client.delete_network(request.clone()).await;
    cluster.change(&format!("delete network {name}"), &Subject::Cluster, call).await?;
    let json = json!({ "name": name, "deleted": true });
    session.output.result(&json, || format!("Deleted network {}.", escape(&name)))
}

async fn add_forward(
    session: &Session<'_>,
    cluster: &Cluster,
    from: &ForwardedPort,
    vm: &str,
    to_port: u16,
) -> Result<(), Failure> {
    let target =
        v1::PortForward { vm: vm.to_owned(), to_port: to_port.into(), ..Default::default() };
    let (request, port) = forward_request(from, target);
    let call = async |mut client: Networks| client.add_port_forward(request.clone()).await;
    let network = cluster.change(&format!("forward {port}"), &Subject::Cluster, call).await?;
    report(session, &network, &format!("Every node forwards {port} to port {to_port} of VM {vm}."))
}

async fn remove_forward(
    session: &Session<'_>,
    cluster: &Cluster,
    from: &ForwardedPort,
) -> Result<(), Failure> {
    let (request, port) = forward_request(from, v1::PortForward::default());
    let call = async |mut client: Networks| client.remove_port_forward(request.clone()).await;
    let network =
        cluster.change(&format!("stop forwarding {port}"), &Subject::Cluster, call).await?;
    report(session, &network, &format!("The nodes no longer forward {port}."))
}

/// Builds the request for a port forward, and a description of the port. `target` gives the VM and its port.
fn forward_request(
    from: &ForwardedPort,
    target: v1::PortForward,
) -> (v1::PortForwardRequest, String) {
    let protocol = if from.udp { "udp" } else { "tcp" };
    let forward =
        v1::PortForward { protocol: protocol.to_owned(), port: from.port.into(), ..target };
    let request = v1::PortForwardRequest { network: from.network.clone(), forward: Some(forward) };
    (request, format!("{protocol} port {}", from.port))
}

/// Prints the result of a change, and warns about anything that the nodes could not set up.
fn report(session: &Session<'_>, network: &v1::Network, text: &str) -> Result<(), Failure> {
    network.problems.iter().for_each(|problem| session.output.warning(problem));
    session.output.result(&network.to_json(), || escape(text))
}
