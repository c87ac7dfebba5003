//! The steps for a Debian guest that begins under libvirt, and is imported.

use anyhow::{Context, Result, ensure};

use super::Runner;
use super::debian::BOOT_TIMEOUT;
use super::run::OwnVm;
use crate::cluster::{self, COMMAND};
use crate::debian;
use crate::form::hand_out_identity;
use crate::libvirt::LIBVIRT;

impl Runner<'_> {
    /// Starts the libvirt host and its guest, and waits for the guest's first record.
    pub(super) fn libvirt_vm(&mut self, vm: &str) -> Result<()> {
        self.ensure_no_debian_vm()?;
        self.lab.libvirt()?.start()?;
        debian::prepare_network(self.lab)?;
        self.lab.exec_ok(LIBVIRT, &["define-guest", vm], COMMAND)?;
        self.lab.exec_ok(LIBVIRT, &["virsh", "start", vm], COMMAND)?;
        self.debian_vm = Some(vm.to_owned());

        let from = cluster::any_well(self.lab)?;
        hand_out_identity(self.lab, &from, &[LIBVIRT.to_owned()])?;
        for node in self.lab.nodes() {
            self.lab.exec_ok(&node, &["/usr/lib/lab/guestfish"], COMMAND)?;
        }
        self.await_first_record()
    }

    /// Waits until the imported guest ticks on a node. From then on it is checked like any other Debian guest.
    pub(super) fn follow_imported(&mut self, vm: &str) -> Result<()> {
        ensure!(self.is_debian(vm), "this needs an earlier `vm {vm} under libvirt`");
        let shown = cluster::vm(self.lab, vm)?;
        let id = shown["id"].as_str().context("`bell vm show` printed no id")?.to_owned();
        self.vms.insert(vm.to_owned(), OwnVm { id, boots: 0 });
        self.is_debian_imported = true;
        self.await_tick(vm, BOOT_TIMEOUT)
    }
}
