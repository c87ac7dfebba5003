//! Random choices. They may depend on the seed and on the model's predictions, but never on IDs, placement or timing.

use std::fmt;

use anyhow::Result;
use bellwether_cluster_tests::torture::Rng;

use crate::driver::Soak;
use crate::model::Vm;

/// There are only a few names, so that they are soon reused.
const VM_NAMES: [&str; 7] = ["app", "ci", "db", "dns", "log", "mail", "web"];
const DISK_NAMES: [&str; 5] = ["archive", "data", "home", "spool", "swap"];
/// The most VMs that exist at once. With only a few VMs, many operations hit the same one, so each VM combines many
/// features.
const VMS_MAX: usize = 5;

/// The error that ends an operation early, because it has nothing to work on or its command was rightly refused. This
/// error does not count as a failure.
#[derive(Debug)]
pub struct NothingDone;

impl fmt::Display for NothingDone {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("the operation does not apply")
    }
}

impl std::error::Error for NothingDone {}

/// Ends the operation with [`NothingDone`] unless `applies` is true.
pub fn require(applies: bool) -> Result<()> {
    if applies { Ok(()) } else { Err(NothingDone.into()) }
}

pub trait Choose {
    fn weighted<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        weight: impl Fn(&T) -> u64,
    ) -> Result<T>;

    fn one_of<T>(&mut self, items: impl IntoIterator<Item = T>) -> Result<T> {
        self.weighted(items, |_| 1)
    }

    fn one_in(&mut self, count: u64) -> bool;

    /// Returns `option` with a probability of 1 in `one_in`, and otherwise an empty string.
    fn option(&mut self, option: &'static str, one_in: u64) -> &'static str {
        if self.one_in(one_in) { option } else { "" }
    }
}

impl Choose for Rng {
    fn weighted<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        weight: impl Fn(&T) -> u64,
    ) -> Result<T> {
        let items = Vec::from_iter(items);
        let mut left = self.below(items.iter().map(&weight).sum::<u64>().max(1));
        for item in items {
            match left.checked_sub(weight(&item)) {
                Some(rest) => left = rest,
                None => return Ok(item),
            }
        }
        Err(NothingDone.into())
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }
}

impl Soak {
    /// Chooses a VM for which `fits` is true, and favours the VM of the previous operation.
    pub fn vm(&mut self, fits: impl Fn(&Vm) -> bool) -> Result<Vm> {
        let weight = |vm: &&Vm| if self.focus == Some(vm.key) { 6 } else { 1 };
        let vm = self.rng.weighted(self.model.vms.iter().filter(|vm| fits(vm)), weight)?.clone();
        self.focus = Some(vm.key);
        Ok(vm)
    }

    pub fn site(&mut self) -> usize {
        usize::from(self.rng.one_in(3))
    }

    /// A name that no VM has at either site.
    pub fn free_name(&mut self) -> Result<String> {
        let is_free = |name: &&str| !self.model.has_name(name);
        self.rng.one_of(VM_NAMES.into_iter().filter(is_free)).map(String::from)
    }

    /// Chooses a name for a new VM. Ends the operation if there are already `VMS_MAX` VMs.
    pub fn new_vm_name(&mut self) -> Result<String> {
        require(self.model.vms.len() < VMS_MAX)?;
        self.free_name()
    }

    pub fn free_disk_name(&mut self, site: usize) -> Result<String> {
        let is_free = |name: &&str| !self.model.has_disk_name(site, name);
        self.rng.one_of(DISK_NAMES.into_iter().filter(is_free)).map(String::from)
    }
}
