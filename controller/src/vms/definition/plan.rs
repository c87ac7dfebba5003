//! Compares a VM with its definition.

use std::collections::BTreeSet;

use bellwether_core::access::auth::Permission;
use bellwether_core::storage::catalog::check_name;
use bellwether_core::vm::hardware::changed;
use bellwether_core::vm::hardware::drives::cd_in;
use bellwether_proto::v1;
use bellwether_schema::compare::{Differences, pairs, spelled_out};
use bellwether_types::encryption::is_encrypted;
use bellwether_types::text::excerpt;
use bellwether_types::vm::settings::{Group, Holder, Values};

use crate::base::commit::require_tasks;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::Requester;
use crate::scope::censor::censored;
use crate::scope::lookup::find_vm;
use crate::vms::definition::defined_vm;
use crate::vms::deletion::precheck_deletion;
use crate::vms::profile::describe_vm;
use crate::vms::settings::get_vm_settings;

const DEVICES_MAX: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    Running,
    Stopped,
    Paused,
    Saved,
    Absent,
}

#[derive(Default)]
pub struct Plan {
    /// Empty for a new VM.
    pub vm: v1::Vm,
    /// With its pending changes, and with the names of networks.
    pub spec: v1::VmSpec,
    pub current: v1::VmDefinition,
    pub found: Differences,
    pub problem: Option<String>,

    /// The plain settings that the definition gives.
    pub settings: Values,
    pub goal: Option<Goal>,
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

/// Sets `$current.$field` to `$is`. Gives the wanted value if there is one that differs, and describes that change.
macro_rules! compare {
    ($found:expr, $prefix:expr, $current:expr, $wanted:expr, $field:ident, $is:expr) => {{
        let (key, is) = (
            format!("{}{}", $prefix, stringify!($field)),
            $current.$field.insert($is.to_owned()).to_owned(),
        );
        $wanted.$field.as_ref().and_then(|wanted| $found.of(&key, is, wanted.to_owned()))
    }};
}
pub(super) use compare;

impl Plan {
    pub async fn new(
        controller: &Controller,
        requester: &Requester,
        request: &v1::DefineVmRequest,
    ) -> Result<Self, Error> {
        require_tasks(controller)?;
        let (mut plan, mut wanted) =
            (Self::default(), request.definition.clone().unwrap_or_default());
        if wanted.disks.len().max(wanted.nics.len()) > DEVICES_MAX {
            return Err(Error::invalid(format!(
                "a definition has at most {DEVICES_MAX} disks or NICs"
            )));
        }
        let (mut state, mut rules) = ("absent".to_owned(), v1::VmChanges::default());
        let mut is_elsewhere = false;
        if let Some(vm) = defined_vm(controller, &requester.scope, request)? {
            let settings =
                get_vm_settings(controller, requester, v1::VmRequest { vm: vm.id.to_string() })
                    .await?
                    .vm
                    .unwrap_or_default();
            plan.vm = describe_vm(controller, &requester.scope, &controller.state(), &vm);
            plan.spec = spelled_out(&plan.vm, &settings.spec.unwrap_or_default());
            // Like the other settings, the CD counts as it will be after the next stop.
            let cd = cd_in(&changed(&vm, &vm.changes).spec, false);
            let image =
                cd.and_then(|it| Some(controller.state().volume_at(&it.path)?.name.clone()));
            plan.vm.cdrom_image = image.unwrap_or_default();
            rules = settings.rules.unwrap_or_default();
            state =
                if plan.vm.state == "paused" { &plan.vm.state } else { &plan.vm.desired }.clone();
            // While the other site runs the VM, its copy here is meant to be stopped.
            is_elsewhere = !controller.state().is_owned(vm.id);
            if wanted.state() == "running" && is_elsewhere {
                state = "running".into();
            }
        } else {
            wanted.state.get_or_insert("stopped".into());
        }
        let goal = compare!(plan.found, "", plan.current, wanted, state, state);
        plan.goal = goal.as_deref().map(parse_goal).transpose()?;
        if wanted.state() == "absent" {
            let doomed = plan
                .vm
                .managed_disks
                .iter()
                .filter(|(path, _)| request.delete_disks.contains(path));
            plan.found.0.extend(doomed.map(|(_, name)| format!("delete disk {name}")));
            plan.check_deletion(controller, requester);
            return Ok(plan);
        }
        let is_given =
            |key: &str, count: usize| count > 0 || request.clear.iter().any(|it| it == key);
        let is_id = |word: &String| {
            find_vm(controller, &requester.scope, word).is_ok_and(|vm| vm.spec.name != *word)
        };
        if wanted.start_after.iter().any(is_id) {
            plan.problem = Some("`start_after` has an ID; give the VM's name".into());
        }
        plan.settings = wanted.given_settings()?;
        plan.compare_settings(&wanted);
        plan.compare_lists(&wanted, rules, is_given);
        plan.compare_disks(
            controller,
            &requester.scope,
            &wanted,
            is_given("disks", wanted.disks.len()),
        );
        plan.compare_nics(&wanted.nics, is_given("nics", wanted.nics.len()));
        if let Some(Err(refused)) = plan.name.as_ref().map(|name| check_name("VM", name)) {
            plan.problem = Some(refused.text);
        }
        if is_elsewhere && (!plan.found.0.is_empty() || !matches!(wanted.state(), "" | "running")) {
            plan.problem = Some(format!(
                "VM {} belongs to the other site now; change it there",
                plan.spec.name
            ));
        }
        Ok(plan)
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

    fn compare_settings(&mut self, wanted: &v1::VmDefinition) {
        let Self { vm, spec, current, found, .. } = self;
        macro_rules! of {
            ($field:ident, $is:expr) => {
                compare!(found, "", current, wanted, $field, $is)
            };
        }
        let pc = spec.hardware.clone().unwrap_or_default();
        self.name = of!(name, spec.name);
        self.pool = of!(pool, vm.pool);
        let has = vm.next_settings();
        let mut changes = found.of_settings(&has, &self.settings);
        current.put_settings(has);
        self.edit.take_settings(&mut changes);
        self.rules.take_settings(&mut changes);
        self.hardware.take_settings(&mut changes);
        self.hardware.cdrom =
            of!(cdrom, vm.cdrom_image).map(|image| v1::Cdrom { image, ..Default::default() });
        if needs_pc(wanted, &self.settings) {
            self.hardware.machine =
                found.of("machine", or(&pc.machine, "virt-1"), "pc-1").unwrap_or_default().into();
        }
        let writable = spec.disks.iter().filter(|it| !it.read_only);
        match of!(encrypt, writable.map(|it| is_encrypted(&it.path)).min().unwrap_or(false)) {
            Some(true) if !vm.id.is_empty() => {
                self.moves.push(v1::MoveDiskRequest {
                    all: true,
                    encrypt: true,
                    ..Default::default()
                });
            }
            Some(false) => {
                self.problem =
                    Some("encrypted disks cannot be made plain; leave `encrypt` out".into())
            }
            _ => {}
        }
    }

    fn compare_lists(
        &mut self,
        wanted: &v1::VmDefinition,
        is: v1::VmChanges,
        is_given: impl Fn(&str, usize) -> bool,
    ) {
        let Self { current, found, rules, .. } = self;
        current.tags.clone_from(&self.vm.tags);
        current.anti_affinity = is.anti_affinity.unwrap_or_default().groups;
        current.possible_owners = is.possible_owners.unwrap_or_default().nodes;
        current.start_after = is.start_after.unwrap_or_default().vms;
        let [tags, groups] = [
            ("tags", &current.tags, &wanted.tags),
            ("anti_affinity", &current.anti_affinity, &wanted.anti_affinity),
        ]
        .map(|(key, is, new)| {
            is_given(key, new.len()).then(|| found.shown_as(key, is.clone(), new.clone(), pairs))?
        });
        let sorted = |names: &[String]| Vec::from_iter(BTreeSet::from_iter(names.iter().cloned()));
        let [nodes, vms] = [
            ("possible_owners", &current.possible_owners, &wanted.possible_owners),
            ("start_after", &current.start_after, &wanted.start_after),
        ]
        .map(|(key, is, new)| {
            is_given(key, new.len()).then(|| found.of_lists(key, sorted(is), sorted(new)))?
        });
        rules.anti_affinity = groups.map(|groups| v1::Groups { groups });
        rules.possible_owners = nodes.map(|nodes| v1::NodeNames { nodes });
        rules.start_after = vms.map(|vms| v1::VmNames { vms });
        if let Some(tags) = tags {
            self.edit.remove_tags =
                current.tags.keys().filter(|it| !tags.contains_key(*it)).cloned().collect();
            self.edit.set_tags = tags;
        }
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
        let (is_deleted, mut pool) = (self.goal == Some(Goal::Absent), self.vm.pool.clone());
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
            self.goal.is_some_and(|it| !(is_off && matches!(it, Goal::Stopped | Goal::Absent)));
        let deletes_disks = is_deleted && !request.delete_disks.is_empty();
        let changes_disks =
            (exists && !self.new_disks.is_empty()) || !self.growths.is_empty() || deletes_disks;
        let needs = [
            (exists && self.pool.is_some(), Permission::AccessManage, "", "changing a VM's pool"),
            (!self.moves.is_empty(), Permission::StorageManage, "", "moving or encrypting a disk"),
            (
                exists && (self.sets_vm() || self.edit != Default::default()),
                Permission::VmEdit,
                &pool,
                "changing a VM",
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
        let down = (!self.vm.pending.is_empty())
            .then(|| format!("it is not running: {}", self.vm.pending));
        v1::VmPlan {
            current: (!self.is_new()).then_some(self.current),
            id: self.vm.id,
            changes: self.found.0,
            notes: self
                .vm
                .next_changes
                .iter()
                .map(|it| format!("waits for the VM's next stop: {it}"))
                .chain(down)
                .collect(),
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

/// The API leaves some default words empty.
pub fn or<'a>(word: &'a str, default: &'a str) -> &'a str {
    if word.is_empty() { default } else { word }
}

fn needs_pc(it: &v1::VmDefinition, settings: &Values) -> bool {
    settings.clone().without_defaults().iter().any(|(setting, _)| setting.group == Group::Pc)
        || !it.cdrom().is_empty()
        || it.disks.iter().any(|disk| disk.bus() == "sata")
        || it.nics.iter().any(|nic| nic.model() == "e1000")
}

fn parse_goal(word: &str) -> Result<Goal, Error> {
    match word {
        "running" => Ok(Goal::Running),
        "stopped" => Ok(Goal::Stopped),
        "paused" => Ok(Goal::Paused),
        "saved" => Ok(Goal::Saved),
        "absent" => Ok(Goal::Absent),
        _ => Err(Error::invalid(format!(
            "unknown state `{}`; give running, stopped, paused, saved or absent",
            excerpt(word)
        ))),
    }
}
