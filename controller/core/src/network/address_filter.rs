//! The address filter of a `nat` or `isolated` network: each NIC may send only from the IPv4 address of its lease.
//!
//! Routers and the holders of a floating address need exceptions. A NIC with `spoofing=allow` is not filtered, because
//! the filter relies on its MAC address.

use core::net::Ipv4Addr;

use bellwether_types::network::Cidr;
use bellwether_types::{Mac, Spoofing, VmId};

use super::Overlay;
use super::apply::{all_nics, check_rule_count};
use crate::apply::Applied;
use crate::command::{Outcome, Rejection};
use crate::state::{State, Vm};

/// More addresses from which a VM may send. If they are a larger subnet than the network's, they exclude the network's
/// own addresses. So a router with `0.0.0.0/0` still cannot pose as its neighbours.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AddressException {
    pub vm: VmId,
    pub addresses: Cidr,
}

/// The addresses from which one NIC may send.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AllowedSources {
    /// The subnet of the NIC's network.
    pub subnet: Cidr,
    pub lease: Option<Ipv4Addr>,
    pub exceptions: Vec<Cidr>,
}

impl Overlay {
    /// Whether an exception sets this address aside, so that it must not be leased to another NIC.
    pub(super) fn is_floating(&self, address: Ipv4Addr) -> bool {
        self.address_exceptions.iter().any(|it| {
            it.addresses.prefix() > self.subnet.prefix() && it.addresses.contains(address.into())
        })
    }
}

impl State {
    pub(crate) fn set_address_filter(
        &mut self,
        at: u64,
        name: &str,
        is_on: bool,
        exceptions: Vec<AddressException>,
    ) -> Applied {
        self.network(name)?;
        check_rule_count(exceptions.len())?;
        for exception in &exceptions {
            self.check_exception(name, exception)?;
        }
        let Some(overlay) = self.overlay_mut(name) else {
            return Err(Rejection::invalid(format!(
                "network {name} is of the kind bridge, so the cluster does not know the addresses of its VMs; \
                 filter them on your switch"
            )));
        };
        if overlay.filters_addresses == is_on && overlay.address_exceptions == exceptions {
            return Ok(Outcome::Unchanged);
        }
        overlay.filters_addresses = is_on;
        overlay.address_exceptions = exceptions;
        let state = if is_on { "on" } else { "off" };
        self.done(at, format!("the address filter of network {name} was changed, and is {state}"))
    }

    fn check_exception(&self, name: &str, exception: &AddressException) -> Result<(), Rejection> {
        let AddressException { vm, addresses } = exception;
        if !addresses.address().is_ipv4() {
            return Err(Rejection::invalid(format!(
                "{addresses} cannot be allowed, because a filtered NIC sends only IPv4; leave it out, or give the NIC \
                 spoofing=allow"
            )));
        }
        let is_member = |vm: &Vm| vm.profile.attachments.iter().any(|it| it.network == name);
        if !self.vms.get(vm).is_some_and(is_member) {
            let vm = self.vm_name(*vm);
            return Err(Rejection::conflict(format!(
                "VM {vm} has no NIC on network {name}; add one with `bell vm nic add`"
            )));
        }
        Ok(())
    }

    /// The addresses from which a VM's NIC may send; `None` if it may use any.
    pub fn allowed_sources(&self, vm: &Vm, mac: Mac) -> Option<AllowedSources> {
        let attachment = vm.profile.attachment(mac)?;
        let overlay = self.catalog.networks.get(&attachment.network)?.overlay.as_ref()?;
        if !overlay.filters_addresses {
            return None;
        }
        let (_, nic) = all_nics(vm).into_iter().find(|(known, _)| *known == mac)?;
        if nic.options.spoofing == Spoofing::Allow {
            return None;
        }
        let own = overlay.address_exceptions.iter().filter(|it| it.vm == vm.id);
        Some(AllowedSources {
            subnet: overlay.subnet,
            lease: attachment.address,
            exceptions: own.map(|it| it.addresses).collect(),
        })
    }

    /// Whether the VM may run only on a node that can filter addresses.
    pub fn needs_address_filter(&self, vm: &Vm) -> bool {
        vm.profile.attachments.iter().any(|it| self.allowed_sources(vm, it.mac).is_some())
    }
}
