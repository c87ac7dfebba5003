//! `bell network …`, `bell vm firewall` and `bell vm quarantine`.

use std::net::Ipv4Addr;

use bellwether_proto::v1;
use bellwether_types::Mac;
use bellwether_types::network::{Cidr, FirewallRule};
use clap::{Args, Subcommand, ValueEnum, value_parser};

#[derive(Subcommand, Debug)]
pub enum NetworkCommand {
    /// List the networks with their kind, subnet and gateway
    #[command(after_help = "Example:\n  bell network list")]
    List,
    /// Show a network's addresses, VMs, port forwards, firewall rules and problems
    #[command(after_help = "Example:\n  bell network show default")]
    Show {
        /// Network name
        network: String,
    },
    Create(NetworkCreateArgs),
    /// Delete a network that no VM uses
    ///
    /// The existing bridge of a network of the kind `bridge` stays as it is.
    #[command(after_help = "Example:\n  bell network delete lab")]
    Delete {
        /// Network name
        network: String,
    },
    /// Forward ports of the nodes to VMs on a nat network
    #[command(subcommand)]
    Forward(ForwardCommand),
    /// Show or replace the firewall rules for every NIC on a network
    ///
    /// A NIC's own rules (see `bell vm firewall`) apply first, then its network's. The first rule that matches
    /// decides, and traffic that matches none is accepted. Rules judge new connections; replies always pass.
    #[command(after_help = "Examples:\n  bell network firewall default\n  \
        bell network firewall default --rule in,accept,tcp,port=22 --rule in,drop\n  \
        bell network firewall default --clear")]
    Firewall {
        /// Network name
        network: String,
        #[command(flatten)]
        rules: FirewallRuleArgs,
    },
    FilterAddresses(FilterAddressesArgs),
}

/// Stop the VMs of a nat or isolated network from using addresses that are not their own
///
/// Each NIC may then send IPv4 and ARP only from the address that DHCP gives it, and from its VM's exceptions. It
/// cannot serve DHCP, and sends no IPv6, since the cluster assigns no IPv6 addresses. A NIC with spoofing=allow is not
/// filtered. The change takes effect at once; `bell network show` lists the exceptions.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell network filter-addresses lab on\n  \
    bell network filter-addresses lab on --allow web-1=10.88.0.200 --allow web-2=10.88.0.200\n  \
    bell network filter-addresses lab on --allow router=0.0.0.0/0")]
pub struct FilterAddressesArgs {
    /// Network name
    pub network: String,
    /// Whether to filter
    #[arg(value_name = "on|off", action = clap::ArgAction::Set, value_parser = crate::parse::on_off)]
    pub enabled: bool,
    /// Replace all exceptions with these; repeat it for each (at most 128)
    ///
    /// The VM may also send from this address or subnet. A larger subnet than the network's, such as 0.0.0.0/0 for a
    /// router, excludes the network's own addresses.
    #[arg(long, value_name = "VM=CIDR", value_parser = address_exception)]
    pub allow: Vec<v1::AddressException>,
    /// Remove all exceptions
    #[arg(long, conflicts_with = "allow")]
    pub clear: bool,
}

/// Create a network on every node
///
/// On a nat or isolated network, VMs reach each other on whichever nodes they run, and get a fixed address by DHCP
/// and a name in DNS. The nodes must be able to exchange UDP on port 4789. Connect a VM with `--nic network=NAME`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell network create lab\n  \
    bell network create backend --kind isolated --subnet 10.20.0.0/24\n  \
    bell network create office --kind bridge --bridge br0 --vlan 20")]
pub struct NetworkCreateArgs {
    /// Name of the new network; also the DNS domain of its VMs
    pub name: String,
    /// How the network is connected
    #[arg(long, value_enum, default_value = "nat")]
    pub kind: NetworkKind,
    /// The Linux bridge that exists on every node (kind bridge)
    #[arg(long, value_name = "NAME", required_if_eq("kind", "bridge"))]
    pub bridge: Option<String>,
    /// The VLAN ID on that bridge, 1 to 4094 (kind bridge)
    #[arg(long, value_name = "ID", requires = "bridge", value_parser = value_parser!(u32).range(1..=4094))]
    pub vlan: Option<u32>,
    /// An IPv4 subnet from /16 to /29 [default: a free /24]
    #[arg(long, value_name = "CIDR", conflicts_with = "bridge")]
    pub subnet: Option<Cidr>,
    /// The addresses for VMs [default: those that the gateway and the nodes do not need]
    #[arg(long, value_name = "FIRST-LAST", conflicts_with = "bridge", value_parser = address_range)]
    pub range: Option<(Ipv4Addr, Ipv4Addr)>,
    /// The MTU of the VMs, 1280 to 9000 [default: the largest that the links between the nodes carry]
    #[arg(long, value_name = "BYTES", conflicts_with = "bridge", value_parser = value_parser!(u32).range(1280..=9000))]
    pub mtu: Option<u32>,
    /// Let each NIC send only from its own IPv4 address, and no IPv6; see `bell network filter-addresses`
    #[arg(long, conflicts_with = "bridge")]
    pub filter_addresses: bool,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum NetworkKind {
    /// A private subnet that reaches the outside through a gateway on one node
    Nat,
    /// A private subnet with no way in or out
    Isolated,
    /// An existing bridge of the nodes, such as one on your LAN
    Bridge,
}

#[derive(Subcommand, Debug)]
pub enum ForwardCommand {
    /// Forward a port of every node to a VM
    ///
    /// The port leads to the VM from each node's addresses, wherever the VM runs. The ports that the hosts need
    /// for SSH, NFS and the cluster cannot be forwarded.
    #[command(
        after_help = "Examples:\n  bell network forward add default 2222 web --to-port 22\n  \
        bell network forward add default 51820 vpn --udp"
    )]
    Add {
        #[command(flatten)]
        from: ForwardedPort,
        /// Name or ID of a VM on that network
        vm: String,
        /// The VM's port [default: the same port]
        #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
        to_port: Option<u16>,
    },
    /// Stop forwarding a port; open connections continue
    #[command(after_help = "Example:\n  bell network forward remove default 2222")]
    Remove(ForwardedPort),
}

#[derive(Args, Debug)]
pub struct ForwardedPort {
    /// Name of a nat network
    pub network: String,
    /// The port on the nodes
    #[arg(value_parser = value_parser!(u16).range(1..))]
    pub port: u16,
    /// A UDP port instead of a TCP port
    #[arg(long)]
    pub udp: bool,
}

#[derive(Args, Debug)]
pub struct FirewallRuleArgs {
    /// Replace all rules with these; repeat it for each rule, in order (at most 128)
    ///
    /// A rule is in|out,accept|drop[,tcp|udp|icmp][,port=N[-M]][,address=SUBNET]. The direction is as the VM sees
    /// it, the port is the destination port, and the address is that of the other end.
    #[arg(long = "rule", value_name = "RULE")]
    pub rules: Vec<FirewallRule>,
    /// Remove all rules
    #[arg(long, conflicts_with = "rules")]
    pub clear: bool,
}

/// Show or replace the firewall rules of a VM's NICs
///
/// A NIC's own rules apply first, then its network's (see `bell network firewall`). The first rule that matches
/// decides, and traffic that matches none is accepted. Rules judge new connections; replies always pass. The rules
/// take effect at once, and follow the VM to other nodes.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell vm firewall web\n  \
    bell vm firewall web --rule in,accept,tcp,port=443 --rule in,drop\n  \
    bell vm firewall web --mac 02:00:5e:10:00:01 --clear")]
pub struct VmFirewallArgs {
    /// VM name or ID
    pub vm: String,
    /// Only the NIC with this MAC address [default: all of its NICs]
    #[arg(long)]
    pub mac: Option<Mac>,
    #[command(flatten)]
    pub rules: FirewallRuleArgs,
}

/// Cut a VM off from the network, or release it again
///
/// The VM keeps running, and its console keeps working. All of its traffic is dropped, also that of open
/// connections, except for ARP, neighbour discovery, DHCP and traffic with the addresses that you allow. The
/// quarantine follows the VM to other nodes. Run the command again to replace the list of addresses.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  bell vm quarantine web\n  \
    bell vm quarantine web --allow 10.0.5.10 --allow 10.0.6.0/24\n  \
    bell vm quarantine web --release")]
pub struct QuarantineArgs {
    /// VM name or ID
    pub vm: String,
    /// An address or subnet that the VM may still exchange traffic with; may be repeated (at most 128)
    #[arg(long, value_name = "CIDR")]
    pub allow: Vec<Cidr>,
    /// End the quarantine; the VM's firewall rules apply again
    #[arg(long, conflicts_with = "allow")]
    pub release: bool,
}

fn address_exception(text: &str) -> Result<v1::AddressException, String> {
    let Some((vm, addresses)) = text.split_once('=') else {
        return Err("give a VM and an address or subnet, such as web=10.88.0.200".to_owned());
    };
    Ok(v1::AddressException {
        vm: vm.to_owned(),
        addresses: addresses.parse::<Cidr>()?.to_string(),
    })
}

fn address_range(text: &str) -> Result<(Ipv4Addr, Ipv4Addr), &'static str> {
    let parse = |(first, last): (&str, &str)| first.parse().ok().zip(last.parse().ok());
    let range = text.split_once('-').and_then(parse).filter(|(first, last)| first <= last);
    range.ok_or("give the first and the last IPv4 address, such as 10.88.0.10-10.88.0.99")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::args::Cli;

    #[test]
    fn bad_network_arguments_are_refused_with_their_cause() {
        for (line, cause) in [
            ("network create a --kind bridge", "--bridge"),
            ("network create a --vlan 7", "--bridge"),
            ("network create a --kind bridge --bridge br0 --mtu 1400", "cannot be used with"),
            ("network create a --range 10.0.0.9-10.0.0.2", "the first and the last"),
            ("network create a --subnet 10.0.0.0/40", "not an IP address or subnet"),
            ("network filter-addresses a on --allow 10.0.0.9", "give a VM and an address"),
            ("network filter-addresses a on --allow web=x", "not an IP address or subnet"),
            ("network forward add a 0 web", "invalid value"),
            ("network firewall a --rule in,drop,port=22", "needs tcp or udp"),
            ("vm firewall web --rule in,drop --clear", "cannot be used with"),
            ("vm quarantine web --allow 10.0.0.1 --release", "cannot be used with"),
        ] {
            let error =
                Cli::try_parse_from(["bell"].into_iter().chain(line.split(' '))).unwrap_err();
            assert!(error.to_string().contains(cause), "{line}: {error}");
        }
    }
}
