//! Runs the steps' own checks of the VM that a plan leads to, before the first step changes anything.

use bellwether_core::Place;
use bellwether_core::access::auth::Permission;
use bellwether_core::vm::hardware::changed;
use bellwether_planner::Power;
use bellwether_proto::v1;

use super::execute::provision_request;
use super::plan::Plan;
use super::slots;
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::scope::lookup::find_vm;
use crate::scope::{Requester, Scope};
use crate::vms::profile::checked_edit;
use crate::vms::provision::{placeholder, precheck_provision};
use crate::vms::rules::precheck_set_vm;

impl Plan {
    /// The error with which a step would refuse the resulting VM. It is not censored.
    pub fn foreseen_refusal(
        &self,
        controller: &Controller,
        requester: &Requester,
        request: &v1::DefineVmRequest,
    ) -> Option<Error> {
        if self.changes.is_empty() || self.goal == Some(Power::Absent) {
            return None;
        }
        let checked = if self.is_new() {
            self.precheck_creation(controller, requester, request)
        } else {
            self.precheck_change(controller, &requester.scope)
        };
        let error = checked.err()?;
        // What is missing may yet be created, and whoever plans need not be the one who applies.
        if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Refused) {
            Some(error)
        } else {
            None
        }
    }

    /// Whether the request may be only a part of what the client will apply. Terraform asks about the name of a new VM,
    /// and about the devices of an existing one. A check by Ansible names VMs that its earlier tasks would have created.
    pub fn may_be_partial(&self, request: &v1::DefineVmRequest) -> bool {
        let given = request.definition.clone().unwrap_or_default();
        if self.is_new() {
            return given.disks.is_empty() && self.hardware.kernel.is_none();
        }
        let others = v1::VmDefinition {
            disks: Vec::new(),
            nics: Vec::new(),
            encrypt: None,
            values: Default::default(),
            oem_strings: Vec::new(),
            ..given
        };
        others == v1::VmDefinition::default()
    }

    fn precheck_creation(
        &self,
        controller: &Controller,
        requester: &Requester,
        request: &v1::DefineVmRequest,
    ) -> Result<(), Error> {
        let wanted = request.definition.clone().unwrap_or_default();
        let mut creation = provision_request(controller, requester, self, wanted)?;
        if let Some(vm) = &mut creation.vm {
            vm.rules = Some(self.rules_without_missing_vms(controller, &requester.scope));
        }
        if requester.scope.rights().has_anywhere(Permission::VmCreate) {
            let creating = requester.needing(Permission::VmCreate);
            return precheck_provision(controller, &creating.scope, creation);
        }
        precheck_provision(controller, &requester.scope, creation)
    }

    fn precheck_change(&self, controller: &Controller, scope: &Scope) -> Result<(), Error> {
        let mut vm = find_vm(controller, scope, &self.vm.id)?;
        if self.goal == Some(Power::Stopped) {
            // The stop comes first, and applies the pending changes.
            vm = changed(&vm, &vm.changes);
            vm.changes.clear();
            vm.place = Place::Stopped;
        }
        if self.sets_vm() {
            let mut hardware = self.hardware.clone();
            for (position, disk) in hardware.add_disks.iter_mut().enumerate() {
                if disk.path.is_empty() {
                    disk.path = placeholder(position).display().to_string();
                }
            }
            if let Ok(next) = vm.spec_with(&[]) {
                slots::choose_for_additions(&next, &mut hardware);
            }
            let rules = self.rules_without_missing_vms(controller, scope);
            precheck_set_vm(controller, scope, &vm, rules, hardware)?;
        }
        // Whether the VM can have a standby depends on the other steps.
        let edit = v1::EditVmRequest { fault_tolerance: None, ..self.edit.clone() };
        vm.profile.edited(checked_edit(scope, &vm, edit)?).map_err(refusal)?;
        Ok(())
    }

    /// A client may be about to create the VMs that this one starts after.
    fn rules_without_missing_vms(&self, controller: &Controller, scope: &Scope) -> v1::VmChanges {
        let mut rules = self.rules.clone();
        if let Some(names) = &mut rules.start_after {
            names.vms.retain(|name| find_vm(controller, scope, name).is_ok());
        }
        rules
    }
}
