//! Plans the requests that make a VM match its definition, and checks that the caller may make them.

use bellwether_core::Vm;
use bellwether_core::access::auth::Permission;
use bellwether_core::storage::catalog::check_name;
use bellwether_core::vm::hardware::changed;
use bellwether_planner::{CurrentVm, DiskPlan, NicPlan, Options, Power, Size, WantedVm, Wording};
use bellwether_proto::v1;
use bellwether_types::vm::settings::{NAMED_VERSION, Setting, Values};

use super::{defined_vm, translate};
use crate::base::commit::require_tasks;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::Requester;
use crate::scope::censor::censored;
use crate::scope::lookup::find_vm;
use crate::vms::deletion::precheck_deletion;
use crate::vms::hardware;

const DEVICES_MAX: usize = 16;
const OPTIONS: Options = Options { moves_disks: true, wording: Wording::Definition };

#[derive(Default)]
pub struct Plan {
    /// Empty for a new VM.
    pub vm: v1::Vm,
    current: v1::VmDefinition,
    /// One line for each change.
    pub changes: Vec<String>,
    problem: Option<String>,
    /// Whether the definition empties a list or map that the caller may not read.
    clears_secrets: bool,
    /// The settings that differ, but that only a new VM takes.
    ignored: Vec<&'static str>,

    /// The plain settings that the definition gives.
    pub settings: Values,
    pub goal: Option<Power>,
    pub name: Option<String>,
    pub pool: Option<String>,
    pub edit: v1::EditVmRequest,
    pub rules: v1::VmChanges,
    pub hardware: v1::HardwareChanges,
    /// One for each disk in `hardware.add_disks` that has no path.
    pub new_disks: Vec<v1::NewDisk>,
    pub growths: Vec<v1::ResizeVolumeRequest>,
    pub moves: Vec<v1::MoveDiskRequest>,
}

impl Plan {
    pub async fn new(
        controller: &Controller,
        requester: &Requester,
        request: &v1::DefineVmRequest,
    ) -> Result<Self, Error> {
        require_tasks(controller)?;
        check_version(controller, request)?;
        let definition = request.definition.clone().unwrap_or_default();
        if definition.disks.len().max(definition.nics.len()) > DEVICES_MAX {
            return Err(Error::invalid(format!(
                "a definition has at most {DEVICES_MAX} disks or NICs"
            )));
        }
        let mut current = CurrentVm::default();
        let mut is_elsewhere = false;
        let existing = defined_vm(controller, &requester.scope, request)?;
        if let Some(vm) = &existing {
            current = translate::current_vm(controller, requester, vm).await?;
            // While the other site runs the VM, its copy here is meant to be stopped.
            is_elsewhere = !controller.state().is_owned(vm.id);
            if definition.state() == "running" && is_elsewhere {
                current.power = Power::Running;
            }
        }
        let wanted = translate::wanted_vm(controller, &requester.scope, request, &current)?;
        let mut plan = Self::compare(&definition, &wanted, &current);
        if !request.full {
            translate::remove_unasked(&mut plan.current, &wanted, &definition);
        }
        // A client may send the current definition back, and the cluster would still refuse these fields.
        if controller.state().version < NAMED_VERSION {
            plan.current.remove_version_4_fields();
        }
        if wanted.power == Some(Power::Absent) {
            for (path, name) in &plan.vm.managed_disks {
                if request.delete_disks.contains(path) {
                    plan.changes.push(format!("delete disk {name}"));
                }
            }
            plan.check_deletion(controller, requester);
            return Ok(plan);
        }
        if let Some(vm) = &existing {
            plan.check_sector_sizes(vm);
            plan.hide_replaced_changes(vm, &current.settings);
            if !requester.scope.has(Permission::VmEdit, &vm.profile.pool) {
                plan.add_hidden_clearings(&wanted);
            }
        }
        let is_id = |word: &String| {
            find_vm(controller, &requester.scope, word).is_ok_and(|vm| vm.spec.name != *word)
        };
        if plan.problem.is_none() && definition.start_after.iter().any(is_id) {
            plan.problem = Some("`start_after` has an ID; give the VM's name".into());
        }
        if let Some(Err(refused)) = plan.name.as_ref().map(|name| check_name("VM", name)) {
            plan.problem = Some(refused.text);
        }
        let wants_other_state = !matches!(wanted.power, None | Some(Power::Running));
        if is_elsewhere && (!plan.changes.is_empty() || wants_other_state) {
            plan.problem = Some(format!(
                "VM {} belongs to the other site now; change it there",
                current.spec.name
            ));
        }
        Ok(plan)
    }

    /// Asks the planner, and turns its plan into requests.
    fn compare(definition: &v1::VmDefinition, wanted: &WantedVm, current: &CurrentVm) -> Self {
        let planned = bellwether_planner::plan(wanted, current, OPTIONS);
        let problem = planned.problems.last();
        let mut plan = Self {
            vm: current.vm.clone(),
            current: translate::definition_of(current, wanted, &planned),
            changes: planned.lines.all(),
            problem: problem.map(|it| format!("{it}; {}", it.remedy(OPTIONS.wording))),
            settings: wanted.settings.clone(),
            goal: planned.power,
            name: planned.name,
            pool: planned.pool,
            edit: planned.edit,
            rules: planned.rules,
            hardware: planned.hardware,
            ..Self::default()
        };
        // Clients repeat the other ignored keys, such as a disk's image, in every request.
        for key in planned.ignored {
            if Setting::find(key).is_ok() {
                plan.ignored.push(key);
            }
        }
        plan.take_disks(planned.disks, definition, current);
        plan.take_nics(planned.nics, definition);
        plan
    }

    fn take_disks(&mut self, disks: DiskPlan, definition: &v1::VmDefinition, current: &CurrentVm) {
        for added in disks.add {
            let wanted = &definition.disks[added.position];
            let mut disk = v1::Disk {
                format: "raw".into(),
                bus: wanted.bus().into(),
                iops: wanted.iops(),
                mib_s: wanted.mib_s(),
                read_only: wanted.read_only(),
                serial: wanted.serial().into(),
                on_error: wanted.on_error().into(),
                discard: wanted.discard().into(),
                cache: wanted.cache().into(),
                burst_ms: wanted.burst_ms(),
                slot: wanted.slot,
                sector_bytes: wanted.sector_bytes(),
                ..Default::default()
            };
            match added.existing {
                Some(volume) => disk.path = volume.path,
                None => self.new_disks.push(v1::NewDisk {
                    name: wanted.name().into(),
                    image: wanted.image().into(),
                    storage: wanted.storage().into(),
                    bytes: Size::Mib(wanted.size_mib()).bytes(),
                    encrypt: definition.encrypt() || current.is_encrypted(),
                    keep_running: true,
                    ..Default::default()
                }),
            }
            self.hardware.add_disks.push(disk);
        }
        self.hardware.set_disks = disks.change;
        self.hardware.remove_disks = disks.remove.into_iter().map(|it| it.id).collect();
        self.growths = [disks.grow, disks.grow_added].concat();
        self.moves = disks.moves;
    }

    fn take_nics(&mut self, nics: NicPlan, definition: &v1::VmDefinition) {
        for position in nics.add {
            let wanted = &definition.nics[position];
            self.hardware.add_nics.push(v1::Nic {
                network: wanted.network().into(),
                mac: wanted.mac().into(),
                model: wanted.model().into(),
                mbit_s: wanted.mbit_s(),
                trunk: wanted.trunk().into(),
                isolated: wanted.isolated(),
                spoofing: wanted.spoofing().into(),
                slot: wanted.slot,
                link: wanted.link().into(),
                ..Default::default()
            });
        }
        self.hardware.set_nics = nics.change.into_iter().map(|it| it.nic).collect();
        self.hardware.remove_nics = nics.remove.into_iter().map(|it| it.id).collect();
    }

    /// Finds a change of slots that `SetVm` would refuse only after the earlier steps.
    fn check_sector_sizes(&mut self, vm: &Vm) {
        if self.problem.is_some() || self.hardware.set_disks.is_empty() {
            return;
        }
        let mut vm = vm.clone();
        if self.goal == Some(Power::Stopped) {
            // The stop comes first, and applies the pending changes.
            vm = changed(&vm, &vm.changes);
            vm.changes.clear();
        }
        let of_attached_disks = v1::HardwareChanges {
            remove_disks: self.hardware.remove_disks.clone(),
            set_disks: self.hardware.set_disks.clone(),
            ..Default::default()
        };
        // The apply reports any other refusal, with its own code.
        let Ok(changes) = hardware::changes(of_attached_disks) else { return };
        let Ok(next) = vm.spec_with(&changes) else { return };
        if let Err(error) = hardware::check_sector_sizes_last(&vm, &changes, &next) {
            self.problem = Some(error.message().to_owned());
        }
    }

    /// Leaves the pending changes that this plan replaces out of its notes. `next` has the settings after a stop.
    fn hide_replaced_changes(&mut self, vm: &Vm, next: &Values) {
        for difference in next.differences(&self.settings) {
            for change in &vm.changes {
                if change.setting() == Some(difference.setting) {
                    let line = change.to_string();
                    self.vm.next_changes.retain(|it| *it != line);
                }
            }
        }
    }

    /// Hidden secrets look empty, so the planner finds no change in emptying them. It counts as one even if the VM has
    /// none, because the caller may not learn that.
    fn add_hidden_clearings(&mut self, wanted: &WantedVm) {
        if wanted.oem_strings.as_ref().is_some_and(|strings| strings.is_empty()) {
            self.changes.push("remove any OEM strings".into());
            self.clears_secrets = true;
        }
        if wanted.values.as_ref().is_some_and(|values| values.is_empty()) {
            self.changes.push("remove any guest values".into());
            self.clears_secrets = true;
        }
    }

    /// Finds what would refuse the deletion only after the VM was stopped for it.
    fn check_deletion(&mut self, controller: &Controller, requester: &Requester) {
        let Ok(id) = self.vm.id.parse() else { return };
        if let Err(error) = precheck_deletion(controller, requester, id, &[]) {
            // A plan is a reply, so nothing else hides what the caller may not see.
            self.problem = Some(censored(controller, &requester.scope, error).message().to_owned());
        }
    }

    pub fn is_new(&self) -> bool {
        self.vm.id.is_empty()
    }

    pub fn sets_vm(&self) -> bool {
        self.name.is_some()
            || self.rules != Default::default()
            || self.hardware != Default::default()
    }

    /// Refuses the plan as a whole, before its first step.
    pub fn check(
        &self,
        controller: &Controller,
        requester: &Requester,
        request: &v1::DefineVmRequest,
    ) -> Result<(), Error> {
        let (is_deleted, mut pool) = (self.goal == Some(Power::Absent), self.vm.pool.clone());
        let (exists, is_off) = (!self.is_new(), self.is_new() || self.vm.desired == "stopped");
        if !exists && self.goal.is_some() {
            if !requester.scope.rights().has_anywhere(Permission::VmCreate) {
                requester.scope.require(Permission::VmCreate, "", "creating a VM")?;
            }
            let scope = requester.needing(Permission::VmCreate).scope;
            pool = scope
                .pool_for_new(&controller.state(), self.pool.as_deref().unwrap_or_default())?;
        }
        let powers =
            self.goal.is_some_and(|it| !(is_off && matches!(it, Power::Stopped | Power::Absent)));
        let deletes_disks = is_deleted && !request.delete_disks.is_empty();
        let changes_disks =
            (exists && !self.new_disks.is_empty()) || !self.growths.is_empty() || deletes_disks;
        let needs = [
            (exists && self.pool.is_some(), Permission::AccessManage, "", "changing a VM's pool"),
            (!self.moves.is_empty(), Permission::StorageManage, "", "moving or encrypting a disk"),
            (
                exists
                    && (self.sets_vm() || self.edit != Default::default() || self.clears_secrets),
                Permission::VmEdit,
                &pool,
                "changing a VM",
            ),
            (
                self.edit.monitor.is_some(),
                Permission::VmMonitor,
                &pool,
                "changing an application monitor",
            ),
            (changes_disks, Permission::VolumeManage, &pool, "changing a disk"),
            (is_deleted, Permission::VmDelete, &pool, "deleting a VM"),
            (powers, Permission::VmPower, &pool, "starting or stopping a VM"),
        ];
        for (_, permission, pool, action) in needs.into_iter().filter(|it| it.0) {
            requester.scope.require(permission, pool, action)?;
        }
        self.problem.clone().map_or(Ok(()), |text| Err(Error::refused(text)))
    }

    pub fn into_message(self) -> v1::VmPlan {
        let mut notes = Vec::new();
        for change in &self.vm.next_changes {
            notes.push(format!("waits for the VM's next stop: {change}"));
        }
        if !self.vm.pending.is_empty() {
            notes.push(format!("it is not running: {}", self.vm.pending));
        }
        for key in &self.ignored {
            notes.push(format!("ignoring `{key}`, which only a new VM takes"));
        }
        v1::VmPlan {
            current: if self.is_new() { None } else { Some(self.current) },
            id: self.vm.id,
            changes: self.changes,
            notes,
            problem: self.problem.unwrap_or_default(),
            obstacle: String::new(),
            disk_paths: self
                .vm
                .managed_disks
                .into_iter()
                .map(|(path, name)| (name, path))
                .collect(),
            addresses: self.vm.addresses,
        }
    }
}

/// A controller does not forward such a request to a leader that may be older (`forward/older_leader.rs`). The leader
/// refuses it too, so that the answer does not depend on which controller is asked.
fn check_version(controller: &Controller, request: &v1::DefineVmRequest) -> Result<(), Error> {
    let version = controller.state().version;
    if version < NAMED_VERSION
        && let Some(field) = request.version_4_field()
    {
        return Err(Error::refused(format!(
            "{field} needs cluster version {NAMED_VERSION}, and the cluster has {version}; upgrade all \
             controllers, and leave it out until then"
        )));
    }
    Ok(())
}
