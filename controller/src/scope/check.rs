//! The checks that the guard makes on the contents of a request, before any handler runs.

use std::sync::Arc;

use bellwether_core::State;
use bellwether_core::access::auth::Permission;
use bellwether_proto::v1;
use bellwether_schema::Operation;
use prost::Message;

use super::Scope;
use crate::base::caller::Caller;
use crate::base::controller::Controller;
use crate::base::error::Error;

/// How an RPC is restricted for a delegated caller: one who has the RPC's permission only on some pools.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Target {
    /// The request's Protocol Buffers field number 1 names a VM.
    Vm,
    Task,
    /// The handler applies the restriction itself. It filters its reply, or checks the pool of the object that it
    /// creates or changes.
    Handler,
}

/// Returns how an RPC is restricted to the caller's pools. `None` if the RPC cannot be used with rights on pools alone.
pub(super) fn target(operation: &Operation) -> Option<Target> {
    Some(match operation.method.name() {
        "GetVm" | "SetVm" | "EditVm" | "SetLink" | "ResizeDisk" | "CloneVm" | "DeleteVm" => {
            Target::Vm
        }
        "StartVm" | "ShutdownVm" | "StopVm" | "PauseVm" | "ResumeVm" => Target::Vm,
        "RebootVm" | "PurgeVm" | "GetVmSettings" | "ExportVm" => Target::Vm,
        "SaveVm" | "RestoreVm" | "DiscardVm" => Target::Vm,
        "TakeCheckpoint" | "RestoreCheckpoint" | "DeleteCheckpoint" => Target::Vm,
        "TakeDiskCheckpoint" | "RestoreDiskCheckpoint" | "DeleteDiskCheckpoint" => Target::Vm,
        "CheckRevert" | "CheckDeleteVm" => Target::Vm,
        "Console" | "GetConsoleLog" | "Download" | "GetVmUsage" | "GetVmHistory" => Target::Vm,
        "Vnc" | "Screenshot" | "SendKeys" => Target::Vm,
        "GetTask" | "WatchTask" | "AwaitTask" | "ExplainTask" | "CancelTask" => Target::Task,
        "ListVms" | "FindVms" | "ListTasks" | "ListEvents" | "GetOverview" => Target::Handler,
        "ListProtection" | "ListVmLoad" | "PlanVm" | "DefineVm" => Target::Handler,
        "ListIncidents" | "GetIncident" => Target::Handler,
        "ListVolumes" | "ListNetworks" | "ListPools" | "GetPool" => Target::Handler,
        "CreateVm" | "ProvisionVm" | "CreateDisk" => Target::Handler,
        "ResizeVolume" | "RenameDisk" | "DeleteVolume" | "DownloadExport" => Target::Handler,
        _ => return None,
    })
}

/// Checks that the caller's rights cover what the first message of a call asks for. The caller is known to have the
/// operation's permission, but possibly only on a pool.
pub fn check(
    controller: &Arc<Controller>,
    caller: &Caller,
    operation: &Operation,
    first_request: &[u8],
) -> Result<(), Error> {
    // The permissions `public` and `self` do not concern any VM.
    let Some(permission) = Permission::from_name(&operation.permission) else { return Ok(()) };
    Scope::new(caller, permission).check_request(&controller.state(), operation, first_request)
}

impl Scope {
    pub(super) fn check_request(
        &self,
        state: &State,
        operation: &Operation,
        request: &[u8],
    ) -> Result<(), Error> {
        if self.is_delegated() {
            let pooled_target = if operation.pooled { target(operation) } else { None };
            match pooled_target {
                Some(Target::Vm) => _ = self.find_vm(state, &read::<v1::VmRequest>(request)?.vm)?,
                Some(Target::Task) => {
                    _ = self.find_task(state, read::<v1::TaskRequest>(request)?.id)?;
                }
                Some(Target::Handler) => {}
                None => self.require(self.permission, "", "this request")?,
            }
        }
        match operation.method.name() {
            "StartVm" | "RestoreVm" => self.check_node(&read::<v1::StartVmRequest>(request)?.node),
            "TakeCheckpoint" | "RestoreCheckpoint" | "DeleteCheckpoint" => {
                self.check_node(&read::<v1::CheckpointRequest>(request)?.node)
            }
            "CheckRevert" => self.check_node(&read::<v1::CheckRevertRequest>(request)?.node),
            "CreateNetwork" if !read::<v1::CreateNetworkRequest>(request)?.firewall.is_empty() => {
                self.require(Permission::NetworkFirewall, "", "setting firewall rules")
            }
            "RunRecoveryPlan" => {
                match read::<v1::RunRecoveryPlanRequest>(request)?.mode.as_str() {
                    // An empty mode can pass here, because the handler refuses it.
                    "test" | "" => Ok(()),
                    _ => self.require(Permission::DrRun, "", "a run that is not a test"),
                }
            }
            "RestoreBackup" => {
                // Only the handler finds out which VM is restored, and so which pool applies. Here it is enough that
                // the caller may use the request's options in any one pool.
                let request = read::<v1::RestoreBackupRequest>(request)?;
                let mut pools = self.rights.pools.keys();
                if pools.any(|pool| self.check_restore(&request, pool).is_ok()) {
                    Ok(())
                } else {
                    self.check_restore(&request, "")
                }
            }
            _ => Ok(()),
        }
    }

    /// Checks the options of a restore whose VM is in this pool.
    pub fn check_restore(
        &self,
        request: &v1::RestoreBackupRequest,
        pool: &str,
    ) -> Result<(), Error> {
        if request.replace {
            self.require(Permission::VmEdit, pool, "replacing the disks of a VM")?;
        }
        self.check_start(request.start, pool)
    }

    /// If `start` is set, checks that the caller may also start the VM that the request creates.
    pub fn check_start(&self, start: bool, pool: &str) -> Result<(), Error> {
        if start { self.require(Permission::VmPower, pool, "starting a VM") } else { Ok(()) }
    }

    fn check_node(&self, node: &str) -> Result<(), Error> {
        if node.is_empty() { Ok(()) } else { self.check_may_place() }
    }

    pub fn check_may_place(&self) -> Result<(), Error> {
        self.require(Permission::VmMigrate, "", "choosing nodes")
    }
}

fn read<M: Message + Default>(request: &[u8]) -> Result<M, Error> {
    M::decode(request).map_err(|error| Error::invalid(format!("the request is malformed: {error}")))
}
