//! The eventfds between a VM and its devices: irqfds, which raise MSIs, and ioeventfds, which are doorbells.
//!
//! KVM notices a signalled irqfd at once. Here it is noticed before anything that could tell the difference.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::c_int;
use std::fs::File;
use std::io::Read;

use crate::cpu::apic;
use crate::error::Errno;
use crate::sys;

/// The vector of an MSI, if it goes to the first vCPU.
pub fn vector_of_msi(address: u32, data: u32) -> Option<u8> {
    let is_apic = u64::from(address) >> 20 == apic::BASE >> 20;
    let destination = (address >> 12) as u8;
    if is_apic && matches!(destination, 0 | 0xff) { Some(data as u8) } else { None }
}

pub struct Events {
    /// By GSI.
    irqfds: BTreeMap<u32, File>,
    /// The vector of each GSI that is routed to the first vCPU.
    routes: BTreeMap<u32, u8>,
    /// By guest address.
    doorbells: BTreeMap<u64, File>,
    /// The vectors that the vCPU has not taken yet.
    raised: BTreeSet<u8>,
    /// Makes a halted vCPU look at all of this again.
    wake: File,
}

impl Events {
    pub fn new() -> Result<Self, Errno> {
        Ok(Self {
            irqfds: BTreeMap::new(),
            routes: BTreeMap::new(),
            doorbells: BTreeMap::new(),
            raised: BTreeSet::new(),
            wake: sys::eventfd()?,
        })
    }

    pub fn add_irqfd(&mut self, gsi: u32, fd: c_int) -> Result<(), Errno> {
        self.irqfds.insert(gsi, sys::duplicate(fd)?);
        sys::signal(&self.wake);
        Ok(())
    }

    pub fn remove_irqfd(&mut self, gsi: u32) {
        self.collect();
        self.irqfds.remove(&gsi);
        sys::signal(&self.wake);
    }

    pub fn set_routes(&mut self, routes: BTreeMap<u32, u8>) {
        self.collect();
        self.routes = routes;
        sys::signal(&self.wake);
    }

    pub fn raise(&mut self, vector: u8) {
        self.raised.insert(vector);
        sys::signal(&self.wake);
    }

    pub fn take_raised(&mut self) -> BTreeSet<u8> {
        self.collect();
        std::mem::take(&mut self.raised)
    }

    /// The descriptors that end a halt.
    pub fn poll_set(&self) -> Vec<libc::pollfd> {
        let mut set = vec![sys::readable(&self.wake)];
        set.extend(self.irqfds.values().map(sys::readable));
        set
    }

    /// Turns signalled irqfds into raised vectors. This also resets `wake`.
    fn collect(&mut self) {
        let mut set = self.poll_set();
        sys::poll(&mut set);
        let mut counter = [0; 8];
        if set[0].revents != 0 {
            let _ = self.wake.read(&mut counter);
        }
        for ((gsi, irqfd), polled) in self.irqfds.iter_mut().zip(&set[1..]) {
            if polled.revents != 0 && irqfd.read(&mut counter).is_ok() {
                self.raised.extend(self.routes.get(gsi));
            }
        }
    }

    pub fn add_doorbell(&mut self, address: u64, fd: c_int) -> Result<(), Errno> {
        if self.doorbells.contains_key(&address) {
            return Err(Errno(libc::EEXIST));
        }
        self.doorbells.insert(address, sys::duplicate(fd)?);
        Ok(())
    }

    pub fn remove_doorbell(&mut self, address: u64) -> Result<(), Errno> {
        self.doorbells.remove(&address).map(drop).ok_or(Errno::NOT_FOUND)
    }

    /// Returns whether there is a doorbell at this address.
    pub fn ring(&self, address: u64) -> bool {
        let Some(doorbell) = self.doorbells.get(&address) else { return false };
        sys::signal(doorbell);
        true
    }
}
