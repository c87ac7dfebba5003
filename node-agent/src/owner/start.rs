//! Starts the process of a VMM, in a jail if the node has one.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use bellwether_agent_core::Stamped;
use bellwether_agent_steps::{Code, Failure};
use bellwether_claim::{StorageClass, check_mount};
use bellwether_jail::Limits;
use bellwether_types::vm::Spec;
use bellwether_types::{Arbiter, Epoch, VmId};

use super::files::on_storage;
use super::{Devices, Prepare, VmHost, grants, shut_out};
use crate::jail;
use crate::node::Node;
use crate::process::Process;
use crate::recovery::{hardware, moves, notice};

/// A Prepare whose files were checked.
pub(super) struct Start<'a> {
    pub prepare: &'a Prepare,
    pub spec: Spec,
    pub after_hotplug: Devices,
    limits: Limits,
    /// The storages on which the VMM can be fenced by ownership.
    pub by_owner: Vec<PathBuf>,
}

impl<'a> Start<'a> {
    /// Refuses a VM that uses one of the cluster's own files, such as a key or a claim. This applies whether or not its
    /// VMM will be jailed.
    pub(super) async fn check(
        node: &Node,
        vm: VmId,
        prepare: &'a Prepare,
    ) -> Result<Self, Failure> {
        let spec = Spec::try_from(prepare.spec.clone())
            .map_err(|error| Failure::failed(Code::InvalidArgument, error.to_string()))?;
        let (own, storage, cpu) = (node.own_files.clone(), prepare.storage.clone(), prepare.cpu);
        let mut after_hotplug = prepare.after_hotplug.clone();
        let look = move || {
            // If the pending hotplug adds one of the cluster's own files (such as a key or a claim) as a disk, drop
            // that disk instead of failing. A pending change must not keep the VM from running.
            after_hotplug.disks.retain(|disk| own.check("disk", &disk.path, &storage).is_ok());
            moves::confirm(&storage, vm, spec.disks.iter().map(|disk| disk.path.as_path()))?;
            let limits = jail::limits(&spec, &storage, cpu);
            let notice = notice::read_shared(&storage);
            let problems = own.problems(&spec, &storage).into_iter().map(|it| it.text);
            Ok((Vec::from_iter(problems), spec, after_hotplug, limits, notice))
        };
        let (problems, spec, after_hotplug, limits, notice) =
            on_storage(&prepare.storage, look).await?;
        // If the storage has a notice that the cluster was recovered from a lost quorum, apply it. The recovery may
        // have replaced the leader that sent this command; if so, that leader's later commands are refused.
        if let Some(notice) = notice {
            notice::apply_notice(node, &notice)
                .map_err(|error| Failure::failed(Code::Unavailable, error.to_string()))?;
        }
        let by_owner = node.owner_fencing.by_owner(prepare.pause_ms);
        if problems.is_empty() {
            Ok(Self { prepare, spec, after_hotplug, limits, by_owner })
        } else {
            Err(Failure::failed(Code::FailedPrecondition, problems.join("; ")))
        }
    }

    /// On CephFS, refuses a VMM that cannot make a pause promise. Without the promise, an eviction could free the VMM's
    /// locks while its guest still runs. VMs under the lease arbiter are exempt, because their fence proof covers that
    /// case.
    pub(super) async fn require_promise(
        &self,
        node: &Node,
        arbiter: Arbiter,
    ) -> Result<(), Failure> {
        let remedy = match (arbiter, self.prepare.pause_ms, node.can_promise) {
            (Arbiter::Storage, 0, _) => "finish the upgrade to cluster version 2",
            (Arbiter::Storage, _, false) => "upgrade the VMM on this node and restart its agent",
            _ => return Ok(()),
        };
        let root = self.prepare.storage.clone();
        let is_ceph = move || Ok(matches!(check_mount(&root), Ok(StorageClass::CephFs)));
        if on_storage(&self.prepare.storage, is_ceph).await? {
            let text =
                format!("this VMM would not pause its guest when CephFS evicts the host; {remedy}");
            return Err(Failure::failed(Code::FailedPrecondition, text));
        }
        Ok(())
    }

    pub(super) async fn shut_out_predecessor(
        &self,
        host: &VmHost,
        order: &Stamped,
    ) -> Result<(), Failure> {
        let disks = [&self.spec.disks, &self.after_hotplug.disks].into_iter().flatten();
        let mut writable: Vec<_> =
            disks.filter(|it| !it.read_only).map(|it| it.path.clone()).collect();
        writable.sort();
        writable.dedup();
        let Prepare { storage, pause_ms, .. } = self.prepare;
        let has_shut_out = self.prepare.may_shut_out
            && shut_out::if_quiet(host, order, storage, *pause_ms, &self.by_owner, writable)
                .await?;
        self.prepare.has_shut_out.store(has_shut_out, Ordering::Relaxed);
        Ok(())
    }

    /// The state file key to send in the VMM's `Create` request. A jailed VMM gets none, because its jailer
    /// derives a key for each of the VM's files.
    pub(super) fn state_key(&self, node: &Node) -> Option<Vec<u8>> {
        if node.jail.is_on() { None } else { self.cluster_key() }
    }

    fn cluster_key(&self) -> Option<Vec<u8>> {
        self.prepare.state_key.as_ref().map(|key| key.0.clone())
    }

    pub(super) async fn give_keys(&self, host: &VmHost) -> Result<(), Failure> {
        grants::give_keys(host, &self.spec.disks).await?;
        for disk in self.after_hotplug.disks.chunks(1) {
            // A pending change must not keep the VM from running.
            let _reported_by_the_hotplug = grants::give_keys(host, disk).await;
        }
        Ok(())
    }

    pub(super) async fn spawn(&self, node: &Node, vm: VmId, epoch: Epoch) -> io::Result<Process> {
        let home = node.runtime.home(vm, epoch);
        let Devices { disks, nics } = &self.after_hotplug;
        hardware::note_start(&home, &self.spec, disks, nics);
        if !node.jail.is_on() {
            return node.launcher.spawn(&home);
        }

        grants::initial(node, vm, epoch, self).save(&home.grants())?;
        let group = node.jail.create_group(&home, node.boot_id, &self.limits)?;
        node.launcher.spawn_jailed(&home, self.cluster_key(), group).await
    }
}

/// Checks that a VMM, once it answers, has really entered its jail. A VMM of an older release ignores its jailer, and
/// one may have been installed since the agent queried the VMM's capabilities.
pub(super) fn require_jail(node: &Node, process: Option<&Process>) -> Result<(), Failure> {
    if node.jail.is_on() && process.is_some_and(Process::is_root) {
        return Err(Failure::internal(format!(
            "the VMM `{}` did not enter its jail; if it was downgraded, restart the agent",
            node.launcher.vmm.display()
        )));
    }
    Ok(())
}
