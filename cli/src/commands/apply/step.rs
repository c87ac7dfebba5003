//! One change of a plan: how it is shown, and how it is carried out.

use bellwether_proto::v1;
use bellwether_types::vm::settings::Holder;
use serde_json::{Value, json};

use super::devices::{Devices, grow};
use super::handover::Ties;
use crate::client::{Backups, Client, Cluster, Machines, Networks};
use crate::commands::{Session, check_tasks, vm};
use crate::exit::{Exit, Failure, Subject};
use crate::output::escape;
use crate::spec_file::Draft;

/// Sends one request that changes the cluster. `$on` is a [`Target`].
macro_rules! call {
    ($on:expr, $client:ty, $rpc:ident, $request:expr) => {{
        let Target { cluster, what, subject } = $on;
        let request = $request;
        let call = async |mut client: $client| client.$rpc(request.clone()).await;
        cluster.change(what, subject, call).await?
    }};
}

/// Where the requests of a step go, and how their errors describe it.
#[derive(Clone, Copy)]
struct Target<'a> {
    cluster: &'a Cluster,
    /// The step's name in errors, after "cannot".
    what: &'a str,
    subject: &'a Subject,
}

pub struct Step {
    pub verb: &'static str,
    pub kind: &'static str,
    pub name: String,
    /// The ID of the VM that was compared with the applied file. The step addresses the VM by this ID, because another
    /// VM may take the name before the step is carried out.
    pub vm_id: Option<String>,
    pub details: Vec<String>,
    /// Whether the step needs confirmation.
    pub is_disruptive: bool,
    /// Says which backups the step will cause to be pruned. Scripts may make such a change without `--yes`.
    pub pruning: Option<String>,
    pub work: Work,
    pub ties: Ties,
}

pub enum Work {
    CreateNetwork(v1::CreateNetworkRequest),
    SetFirewall(Vec<String>),
    RemoveForward(v1::PortForward),
    ShutDownVm,
    CreateVm(Box<NewVm>),
    ChangeVm(Box<VmChange>),
    /// It follows the changes of VMs, because an exception needs its VM on the network.
    SetAddressFilter(v1::SetAddressFilterRequest),
    AddForward(v1::PortForward),
    SetPolicy(Box<v1::BackupPolicy>),
    StartVm,
    DeletePolicy,
    DeleteVm,
    DeleteNetwork,
}

pub struct NewVm {
    pub draft: Draft,
    /// For the existing disks that it gets.
    pub growths: Vec<v1::ResizeVolumeRequest>,
}

#[derive(Default)]
pub struct VmChange {
    pub edit: v1::EditVmRequest,
    pub changes: v1::VmChanges,
    pub hardware: v1::HardwareChanges,
    pub devices: Devices,
    pub pool: Option<String>,
}

impl Work {
    /// The sort key of the step: dependencies come first, and deletions last.
    pub const fn phase(&self) -> u8 {
        match self {
            Self::CreateNetwork(_) | Self::SetFirewall(_) | Self::RemoveForward(_) => 0,
            Self::ShutDownVm => 1,
            Self::CreateVm(_) | Self::ChangeVm(_) => 2,
            Self::SetAddressFilter(_)
            | Self::AddForward(_)
            | Self::SetPolicy(_)
            | Self::StartVm => 3,
            Self::DeletePolicy | Self::DeleteVm => 4,
            Self::DeleteNetwork => 5,
        }
    }
}

impl Step {
    pub fn new(verb: &'static str, kind: &'static str, name: &str, work: Work) -> Self {
        let is_disruptive = matches!(verb, "delete" | "shut down");
        Self {
            verb,
            kind,
            name: name.to_owned(),
            vm_id: None,
            details: Vec::new(),
            is_disruptive,
            pruning: None,
            work,
            ties: Ties::default(),
        }
    }

    pub fn with(self, details: impl IntoIterator<Item = String>) -> Self {
        Self { details: details.into_iter().collect(), ..self }
    }

    pub fn on_vm(self, vm_id: Option<String>) -> Self {
        Self { vm_id, ..self }
    }

    pub fn tied(self, ties: Ties) -> Self {
        Self { ties, ..self }
    }

    pub fn disruptive_if(self, is_disruptive: bool) -> Self {
        Self { is_disruptive, ..self }
    }

    pub fn title(&self) -> String {
        format!("{} {} {}", self.verb, self.kind, escape(&self.name))
    }

    pub fn describe(&self) -> String {
        let mark = match self.verb {
            _ if self.is_disruptive => '!',
            "create" => '+',
            _ => '~',
        };
        let details = self.details.iter().map(|line| format!("\n    {}", escape(line)));
        format!("{mark} {}{}", self.title(), details.collect::<String>())
    }

    pub fn to_json(&self) -> Value {
        json!({
            "action": self.verb.replace(' ', ""), "kind": self.kind.to_lowercase().replace(' ', "_"),
            "name": self.name, "details": self.details, "disruptive": self.is_disruptive,
        })
    }

    /// A step of several requests sets `has_changed` once one of them has taken effect, which a later failure does
    /// not undo.
    pub async fn carry_out(
        self,
        session: &Session<'_>,
        cluster: &Cluster,
        has_changed: &mut bool,
    ) -> Result<(), Failure> {
        let what = self.title();
        let name = self.name;
        let subject = match self.kind {
            "VM" => Subject::Vm(name.clone()),
            _ => Subject::Cluster,
        };
        let on = Target { cluster, what: &what, subject: &subject };
        let forward = |it| v1::PortForwardRequest { network: name.clone(), forward: Some(it) };
        let vm = self.vm_id.unwrap_or_else(|| name.clone());
        let mut tasks = Vec::new();
        let mut growths = Vec::new();
        match self.work {
            Work::CreateNetwork(request) => {
                let network = call!(on, Networks, create_network, request);
                network.problems.iter().for_each(|problem| session.output.warning(problem));
            }
            Work::SetFirewall(rules) => {
                let request = v1::SetFirewallRequest { network: name, rules, ..Default::default() };
                call!(on, Networks, set_firewall, request);
            }
            Work::SetAddressFilter(request) => {
                call!(on, Networks, set_address_filter, request);
            }
            Work::AddForward(it) => drop(call!(on, Networks, add_port_forward, forward(it))),
            Work::RemoveForward(it) => drop(call!(on, Networks, remove_port_forward, forward(it))),
            Work::DeleteNetwork => {
                call!(on, Networks, delete_network, v1::NetworkRequest { name });
            }
            Work::SetPolicy(policy) => drop(call!(on, Backups, set_backup_policy, *policy)),
            Work::DeletePolicy => {
                call!(on, Backups, delete_backup_policy, v1::BackupPolicyRequest { name });
            }
            Work::CreateVm(new) => {
                let NewVm { draft, growths: of_its_disks } = *new;
                growths = of_its_disks;
                drop(
                    vm::provision(session, cluster, draft, vm::ProvisionOptions::default()).await?,
                );
                *has_changed = true;
            }
            Work::ChangeVm(mut change) => {
                growths = std::mem::take(&mut change.devices.grow_attached);
                tasks = change.carry_out(session, on, name, vm, has_changed).await?
            }
            Work::StartVm => {
                let request = v1::StartVmRequest { vm: vm.clone(), node: String::new() };
                let reply = match vm::get(cluster, &vm).await?.state.as_str() {
                    "saved" => call!(on, Client, restore_vm, request),
                    _ => call!(on, Client, start_vm, request),
                };
                tasks = vm::task_ids(&reply);
            }
            Work::ShutDownVm => {
                let reply = call!(on, Client, shutdown_vm, v1::StopVmRequest { vm });
                tasks = vm::task_ids(&reply);
            }
            Work::DeleteVm => {
                call!(on, Client, delete_vm, v1::VmRequest { vm });
            }
        }
        check_tasks(&session.wait(cluster, &tasks).await?.unwrap_or_default())?;
        grow(cluster, growths, has_changed).await
    }
}

impl VmChange {
    pub fn changes_hardware(&self) -> bool {
        self.hardware != v1::HardwareChanges::default() || self.devices.changes_spec()
    }

    /// Changes the VM. Returns the ID of the task that completes the change, if there is one.
    async fn carry_out(
        self,
        session: &Session<'_>,
        on: Target<'_>,
        name: String,
        id: String,
        has_changed: &mut bool,
    ) -> Result<Vec<u64>, Failure> {
        let cluster = on.cluster;
        let VmChange { mut edit, changes, mut hardware, mut devices, pool } = self;
        vm::resolve::require_settings(cluster, &hardware.setting_values()).await?;
        let is_revised = hardware.needs_revisions()
            || vm::resolve::is_revised(&edit)
            || devices.add_disks.iter().any(|it| it.sector_bytes.is_some_and(|bytes| bytes > 512));
        vm::resolve::require_revisions(cluster, is_revised).await?;
        if let Some(pool) = pool {
            let request = v1::AssignPoolRequest { vm: id.clone(), pool };
            call!(on, crate::client::Pools, assign_pool, request);
            *has_changed = true;
        }
        let warn =
            |reply: &v1::VmReply| reply.notes.iter().for_each(|it| session.output.warning(it));
        // Turn fault tolerance on last, and off first, because it rules out some other settings.
        let fault_tolerance = edit.fault_tolerance.take_if(|it| it != "off");
        if edit != v1::EditVmRequest::default() {
            warn(&call!(on, Machines, edit_vm, v1::EditVmRequest { vm: id.clone(), ..edit }));
            *has_changed = true;
        }
        grow(cluster, std::mem::take(&mut devices.grow_disks), has_changed).await?;
        let mut created = Vec::new();
        let changed: Result<Vec<u64>, Failure> = async {
            devices.prepare(session, cluster, &name, &mut hardware, &mut created).await?;
            if changes == v1::VmChanges::default() && hardware == Default::default() {
                return Ok(Vec::new());
            }
            let request = v1::SetVmRequest {
                vm: id.clone(),
                changes: Some(changes),
                hardware: Some(hardware),
                name: String::new(),
            };
            let reply = call!(on, Client, set_vm, request);
            *has_changed = true;
            warn(&reply);
            Ok(vm::task_ids(&reply))
        }
        .await;
        // Delete the new disks after a failure, unless the outcome is unknown: then they may still get attached.
        if changed.as_ref().is_err_and(|failure| failure.exit != Exit::Unknown) {
            for v1::Volume { name: disk, path, .. } in created {
                if vm::resolve::delete_disk(cluster, &disk, &path).await.is_err() {
                    session.output.warning(&format!("The unused disk {disk} is left."));
                }
            }
        }
        if changed.is_ok() && fault_tolerance.is_some() {
            let request = v1::EditVmRequest { vm: id, fault_tolerance, ..<_>::default() };
            warn(&call!(on, Machines, edit_vm, request));
        }
        changed
    }
}
