//! Commands that change networks, and the assignment of addresses to NICs and nodes. See [`crate::network`].

use core::net::Ipv4Addr;
use std::collections::BTreeSet;

use bellwether_types::network::{FirewallRule, RULES_MAX, overlay_bridge};
use bellwether_types::vm::NicSpec;
use bellwether_types::{Mac, NodeId, Ports, VmId};

use super::{Network, Overlay, PortForward, no_network};
use crate::apply::Applied;
use crate::command::{Outcome, Rejection, RejectionKind, in_field};
use crate::state::{State, Vm};
use crate::storage::catalog::check_name;
use crate::vm::hardware;
use crate::vm::profile::Attachment;

const NETWORKS_MAX: usize = 256;
const FORWARDS_MAX: usize = 1_024;

impl State {
    pub(crate) fn create_network(
        &mut self,
        at: u64,
        name: String,
        mut network: Network,
    ) -> Applied {
        self.check_new_network(&name, &network)?;
        self.check_not_bypassed(&name, &network)?;
        if let Some(overlay) = &mut network.overlay {
            self.catalog.last_network += 1;
            overlay.id = self.catalog.last_network;
            network.bridge = overlay_bridge(overlay.id);
        }
        let text = format!("network {name} was created, of kind {}", network.kind());
        self.catalog.networks.insert(name, network);
        self.assign_node_addresses();
        // If the network is an existing bridge, VMs may already have NICs on it.
        for id in Vec::from_iter(self.vms.keys().copied()) {
            self.attach(id);
        }
        self.done(at, text)
    }

    fn check_new_network(&self, name: &str, new: &Network) -> Result<(), Rejection> {
        check_name("network", name).map_err(in_field("name"))?;
        if self.network(name).is_ok() {
            let text = format!("a network named {name} already exists");
            return Err(Rejection::name_taken(text));
        }
        if self.catalog.networks.len() >= NETWORKS_MAX {
            return Err(Rejection::conflict(format!("the limit is {NETWORKS_MAX} networks")));
        }
        let clashes = |other: &Network| match (&new.overlay, &other.overlay) {
            (Some(ours), Some(theirs)) => ours.subnet.overlaps(theirs.subnet),
            (Some(_), None) => false,
            (None, overlay) => {
                new.bridge == other.bridge && (overlay.is_some() || new.vlan == other.vlan)
            }
        };
        if let Some((other, _)) = self.catalog.networks.iter().find(|(_, it)| clashes(it)) {
            let (what, field) = if new.overlay.is_some() {
                ("subnet", "subnet")
            } else {
                ("bridge and VLAN", "bridge")
            };
            return Err(Rejection::conflict(format!(
                "network {other} already has that {what}; see `bell network show {other}`"
            ))
            .with_field(field));
        }
        let is_inside = |address: &str| {
            let both = new.overlay.as_ref().zip(address.parse().ok());
            both.is_some_and(|(overlay, host)| overlay.subnet.overlaps(host))
        };
        match self.nodes.values().find(|node| is_inside(&node.address)) {
            None => Ok(()),
            Some(node) => Err(Rejection::conflict(format!(
                "that subnet contains {}, the address of {}; choose one that your hosts do not use",
                node.address, node.name
            ))
            .with_field("subnet")),
        }
    }

    pub(crate) fn delete_network(&mut self, at: u64, name: &str) -> Applied {
        self.network(name)?;
        let is_member = |vm: &&Vm| vm.profile.attachments.iter().any(|it| it.network == name);
        if let Some(vm) = self.vms.values().find(is_member) {
            return Err(Rejection::conflict(format!(
                "cannot delete network {name}: VM {} has a NIC on it; see `bell network show {name}`",
                vm.spec.name
            )));
        }
        if let Some(why) = self.recovery_needs_network(name) {
            return Err(Rejection::conflict(format!("cannot delete network {name}: {why}")));
        }
        self.catalog.networks.remove(name);
        self.done(at, format!("network {name} was deleted"))
    }

    pub(super) fn overlay_mut(&mut self, name: &str) -> Option<&mut Overlay> {
        self.catalog.networks.get_mut(name)?.overlay.as_mut()
    }

    pub(crate) fn set_gateway(&mut self, at: u64, name: &str, node: NodeId) -> Applied {
        let Some(node_name) = self.nodes.get(&node).map(|node| node.name.clone()) else {
            return Ok(Outcome::Unchanged);
        };
        let Some(overlay) = self.overlay_mut(name).filter(|it| it.gateway != Some(node)) else {
            return Ok(Outcome::Unchanged);
        };
        overlay.gateway = Some(node);
        self.done(at, format!("the gateway of network {name} is on {node_name}"))
    }

    pub(crate) fn add_forward(&mut self, at: u64, name: &str, new: PortForward) -> Applied {
        self.check_forward(name, &new)?;
        let protocol = new.protocol();
        let vm = self.vm_name(new.vm);
        if let Some(overlay) = self.overlay_mut(name) {
            overlay.forwards.push(new);
        }
        let PortForward { port, to_port, .. } = new;
        self.done(at, format!("{protocol} port {port} is forwarded to port {to_port} of VM {vm}"))
    }

    fn check_forward(&self, name: &str, new: &PortForward) -> Result<(), Rejection> {
        if self.network(name)?.kind() != "nat" {
            return Err(Rejection::invalid(format!("network {name} is not of the kind nat")));
        }
        let is_member = |vm: &Vm| vm.profile.attachments.iter().any(|it| it.network == name);
        if !self.vms.get(&new.vm).is_some_and(is_member) {
            let vm = self.vm_name(new.vm);
            return Err(Rejection::conflict(format!("VM {vm} has no NIC on network {name}")));
        }
        let PortForward { port, is_udp, .. } = *new;
        if port == 0 || new.to_port == 0 || self.is_host_port(is_udp, port) {
            return Err(Rejection::invalid(format!(
                "port {port} cannot be forwarded: give 1 to 65535, but no port that the hosts need for SSH, \
                 NFS or the cluster"
            )).with_field(if new.to_port == 0 { "to_port" } else { "port" }));
        }
        let overlays = self.catalog.networks.values().filter_map(|it| it.overlay.as_ref());
        let all: Vec<&PortForward> = overlays.flat_map(|overlay| &overlay.forwards).collect();
        match all.iter().find(|old| (old.is_udp, old.port) == (is_udp, port)) {
            Some(old) => Err(Rejection::new(
                RejectionKind::AlreadyExists,
                format!("port {port} is already forwarded to VM {}", self.vm_name(old.vm)),
            )
            .with_field("port")),
            None if all.len() < FORWARDS_MAX => Ok(()),
            None => Err(Rejection::conflict(format!("the limit is {FORWARDS_MAX} port forwards"))),
        }
    }

    /// Whether forwarding this port would cut the hosts off from their operators or from each other.
    fn is_host_port(&self, is_udp: bool, port: u16) -> bool {
        const VXLAN: u16 = 4789;
        const SSH_NFS_AND_WEB: [u16; 3] = [22, 2049, 7443];
        let of = |Ports { api, raft, join, agent }| [api, raft, join, agent];
        let controllers = self.controllers.values().flat_map(|member| of(member.ports));
        let agents = self.nodes.values().map(|node| node.agent_port);
        let web =
            self.auth.web_urls.values().filter_map(|url| url.rsplit(':').next()?.parse().ok());
        let mut used = controllers.chain(agents).chain(web).chain(SSH_NFS_AND_WEB);
        if is_udp { port == VXLAN } else { used.any(|used| used == port) }
    }

    pub(crate) fn remove_forward(
        &mut self,
        at: u64,
        name: &str,
        is_udp: bool,
        port: u16,
    ) -> Applied {
        self.network(name)?;
        let is_it = |it: &PortForward| (it.is_udp, it.port) == (is_udp, port);
        let Some(overlay) = self.overlay_mut(name).filter(|it| it.forwards.iter().any(is_it))
        else {
            return Err(Rejection::not_found(format!(
                "network {name} does not forward port {port}; see `bell network show {name}`"
            )));
        };
        overlay.forwards.retain(|it| !is_it(it));
        self.done(at, format!("port {port} is no longer forwarded to network {name}"))
    }

    pub(crate) fn set_network_firewall(
        &mut self,
        at: u64,
        name: &str,
        rules: Vec<FirewallRule>,
    ) -> Applied {
        check_rule_count(rules.len())?;
        let with_rules = Network { firewall: rules.clone(), ..self.network(name)?.clone() };
        self.check_not_bypassed(name, &with_rules)?;
        let network = self.catalog.networks.get_mut(name).ok_or_else(|| no_network(name))?;
        if network.firewall == rules {
            return Ok(Outcome::Unchanged);
        }
        network.firewall = rules;
        self.done(at, format!("the firewall rules of network {name} were changed"))
    }

    pub(crate) fn assign_node_addresses(&mut self) {
        let nodes = Vec::from_iter(self.nodes.keys().copied());
        let overlays = self.catalog.networks.values_mut().filter_map(|it| it.overlay.as_mut());
        for overlay in overlays {
            overlay.assign_nodes(&nodes);
        }
    }

    /// Updates a VM's network attachments, and the settings that depend on them, to match its NICs.
    pub(crate) fn attach(&mut self, id: VmId) {
        let Some(vm) = self.vms.get(&id) else { return self.forget_in_left_networks(id, &[]) };
        if self.catalog.networks.is_empty() && vm.profile.firewalls.is_empty() {
            return;
        }
        let (mut attachments, _) = self.attachments_for(vm);
        // Keep the network attachments of NICs that the VM's checkpoints contain. A reverted guest resumes with its old
        // addresses, and needs its firewall rules again.
        let past = past_nics(vm);
        let may_return = |it: &&Attachment| {
            let network = self.catalog.networks.get(&it.network);
            past.iter().any(|(mac, nic)| *mac == it.mac && network.is_some_and(|it| it.has(nic)))
        };
        let kept =
            vm.profile.attachments.iter().filter(may_return).filter(|it| !attachments.contains(it));
        attachments.extend(kept.cloned().collect::<Vec<_>>());
        let macs: Vec<Mac> = all_nics(vm).into_iter().chain(past).map(|(mac, _)| mac).collect();
        self.forget_in_left_networks(id, &attachments);
        self.vms.entry(id).and_modify(|vm| {
            vm.profile.attachments = attachments;
            vm.profile.firewalls.retain(|(mac, _)| macs.contains(mac));
        });
    }

    /// Removes a VM's port forwards and address exceptions from the networks on which it has no NIC.
    fn forget_in_left_networks(&mut self, id: VmId, attachments: &[Attachment]) {
        for (name, network) in &mut self.catalog.networks {
            if let Some(overlay) = &mut network.overlay
                && attachments.iter().all(|attachment| attachment.network != *name)
            {
                overlay.forwards.retain(|forward| forward.vm != id);
                overlay.address_exceptions.retain(|exception| exception.vm != id);
            }
        }
    }

    /// Refuses a VM if one of its NICs is on a network that has no free address left, or has a trunk that bypasses a
    /// network's rules.
    pub fn check_networks(&self, vm: &Vm) -> Result<(), Rejection> {
        self.check_trunks(vm)?;
        let (_, error) = self.attachments_for(vm);
        match error {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Computes the network and IP address (the *attachment*) of each of a VM's NICs that is on a named network. Also
    /// returns an error if a NIC can get no address.
    fn attachments_for(&self, vm: &Vm) -> (Vec<Attachment>, Option<Rejection>) {
        let mut attachments = Vec::<Attachment>::new();
        let mut error = None;
        for (mac, nic) in all_nics(vm) {
            let Some((name, network)) = self.catalog.networks.iter().find(|(_, it)| it.has(&nic))
            else {
                continue;
            };
            let is_this = |it: &&Attachment| it.mac == mac && it.network == *name;
            if attachments.iter().any(|it| is_this(&it)) {
                continue;
            }
            let mut address = vm.profile.attachments.iter().find(is_this).and_then(|it| it.address);
            if let (None, Some(overlay)) = (address, &network.overlay) {
                address = self.free_address(overlay, &attachments);
                if error.is_none() && address.is_none() {
                    error = Some(exhausted(name, overlay));
                }
            }
            attachments.push(Attachment { mac, network: name.clone(), address });
        }
        (attachments, error)
    }

    /// The attachments in `wanted` whose address is not taken by a node or another VM. At most one is kept for each
    /// pair of NIC and network.
    pub(crate) fn available_attachments(
        &self,
        id: VmId,
        wanted: impl IntoIterator<Item = Attachment>,
    ) -> Vec<Attachment> {
        let mut wanted = wanted.into_iter().filter(|it| it.address.is_some()).peekable();
        if wanted.peek().is_none() {
            return Vec::new();
        }
        let others = self.vms.values().filter(|vm| vm.id != id);
        let of_vms = others.flat_map(|vm| &vm.profile.attachments).filter_map(|it| it.address);
        let overlays = self.catalog.networks.values().filter_map(|it| it.overlay.as_ref());
        let of_nodes = overlays.flat_map(|overlay| &overlay.nodes).map(|(_, address)| *address);
        let mut used: BTreeSet<_> = of_vms.chain(of_nodes).collect();
        let mut attachments = Vec::<Attachment>::new();
        for it in wanted {
            let is_new = attachments
                .iter()
                .all(|known| (known.mac, &known.network) != (it.mac, &it.network));
            let has_network = self.catalog.networks.contains_key(&it.network);
            if is_new && has_network && it.address.is_some_and(|address| used.insert(address)) {
                attachments.push(it);
            }
        }
        attachments
    }

    /// Finds an unused address in a network. Subnets do not overlap, so the addresses in use need not be filtered by
    /// network.
    fn free_address(&self, overlay: &Overlay, new: &[Attachment]) -> Option<Ipv4Addr> {
        let all = self.vms.values().flat_map(|vm| &vm.profile.attachments).chain(new);
        let used: BTreeSet<Ipv4Addr> = all.filter_map(|attachment| attachment.address).collect();
        (overlay.first..=overlay.last)
            .find(|address| !used.contains(address) && !overlay.is_floating(*address))
    }
}

fn exhausted(name: &str, overlay: &Overlay) -> Rejection {
    Rejection::conflict(format!(
        "network {name} has no free address in its DHCP range {}-{}; delete a VM on it, or use another network",
        overlay.first, overlay.last
    ))
}

pub(crate) fn check_rule_count(count: usize) -> Result<(), Rejection> {
    if count <= RULES_MAX {
        Ok(())
    } else {
        Err(Rejection::invalid(format!("{count} entries were given; the limit is {RULES_MAX}")))
    }
}

/// The NICs that a VM has, and those that it will have after its pending changes.
pub fn all_nics(vm: &Vm) -> Vec<(Mac, NicSpec)> {
    let of = |vm: &Vm| hardware::addresses(vm).into_iter().zip(vm.spec.nics.clone());
    let mut nics = Vec::from_iter(of(vm));
    if !vm.changes.is_empty() {
        nics.extend(of(&hardware::changed(vm, &vm.changes)));
    }
    nics
}

/// The NICs that the VM would get by restoring a checkpoint, or by undoing such a restore.
pub(super) fn past_nics(vm: &Vm) -> Vec<(Mac, NicSpec)> {
    let taken = vm.checkpoints.iter().filter_map(|checkpoint| checkpoint.taken.as_ref());
    let specs = taken.map(|taken| &taken.spec).chain(&vm.untouched);
    let named = |(index, nic): (u8, &NicSpec)| {
        (nic.mac.unwrap_or_else(|| Mac::of(vm.id, index)), nic.clone())
    };
    specs.flat_map(|spec| (0..).zip(&spec.nics).map(named)).collect()
}
