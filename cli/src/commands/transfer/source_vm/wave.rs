//! Shows, refuses or confirms the plans of all VMs of an import or a cutover together, before anything is changed.

use std::collections::HashMap;

use bellwether_import::Error;
use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use serde_json::{Value, json};

use crate::commands::Session;
use crate::commands::work::Meter;
use crate::exit::{Exit, Failure};
use crate::output::{Output, ToJson, escape, import_plan};

/// The words with which a command's messages name its work on a VM.
#[derive(Clone, Copy)]
pub struct Action {
    /// The word after `bell vm`.
    pub command: &'static str,
    pub noun: &'static str,
    pub doing: &'static str,
    pub done: &'static str,
}

/// One VM of a command.
pub struct Planned<T> {
    /// The absolute path of the description; empty if it does not come from a file.
    pub file: String,
    pub plan: v1::VmImportPlan,
    /// Whether the source's product or the user has said that the source is off.
    pub is_off: bool,
    /// Set if this machine uploads the disks: the disks as they were when the VM was planned.
    pub uploaded: Option<Vec<v1::FoundDisk>>,
    /// The request and the local state that carry the plan out.
    pub work: T,
}

impl<T> Planned<T> {
    pub fn new(file: String, work: T) -> Self {
        Self { file, plan: v1::VmImportPlan::default(), is_off: false, uploaded: None, work }
    }

    /// The VM's name, or its file if it has none.
    pub fn label(&self) -> &str {
        if self.plan.name.is_empty() { &self.file } else { &self.plan.name }
    }

    pub fn block(&mut self, blocker: String) {
        if !self.plan.blockers.contains(&blocker) {
            self.plan.blockers.push(blocker);
        }
    }

    pub fn warn(&mut self, warning: String) {
        if !self.plan.warnings.contains(&warning) {
            self.plan.warnings.push(warning);
        }
    }

    /// Replaces the plan with the cluster's answer. A refusal becomes a blocker, so that the other VMs are still
    /// planned.
    pub fn take_plan(&mut self, answer: Result<v1::VmImportPlan, Failure>) -> Result<(), Failure> {
        match answer {
            Ok(plan) => self.plan = plan,
            Err(failure)
                if matches!(failure.exit, Exit::Refused | Exit::NotFound | Exit::Conflict) =>
            {
                self.block(with_remedy(failure.message, failure.remedy));
            }
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    /// The name, addresses and files that no other VM of the command may have.
    fn claims(&self) -> Vec<Claim> {
        let mut claims = vec![Claim { what: "name", value: self.plan.name.clone() }];
        for nic in self.plan.source.iter().flat_map(|vm| &vm.nics) {
            claims.push(Claim { what: "MAC address", value: nic.mac.to_ascii_lowercase() });
        }
        for disk in self.uploaded.as_ref().unwrap_or(&self.plan.disks) {
            let file = if disk.raw_path.is_empty() { &disk.path } else { &disk.raw_path };
            claims.push(Claim { what: "disk file", value: file.clone() });
        }
        claims.retain(|claim| !claim.value.is_empty());
        claims
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Claim {
    what: &'static str,
    value: String,
}

/// Blocks each VM that has the name, a MAC address or a disk file of an earlier one. The cluster cannot see that,
/// because it plans each VM by itself.
pub fn block_duplicates<T>(vms: &mut [Planned<T>]) {
    let mut owners: HashMap<Claim, String> = HashMap::new();
    for vm in vms {
        let own = if vm.file.is_empty() { vm.plan.name.clone() } else { vm.file.clone() };
        for claim in vm.claims() {
            let owner = owners.entry(claim.clone()).or_insert_with(|| own.clone());
            if *owner != own {
                vm.block(format!(
                    "`{}` has the same {} `{}` as `{}`; leave one of them out, or change it in one description",
                    excerpt(&own),
                    claim.what,
                    excerpt(&claim.value),
                    excerpt(owner)
                ));
            }
        }
    }
}

/// An error as a blocker.
pub fn sentence(error: &Error) -> String {
    with_remedy(error.to_string(), error.remedy())
}

fn with_remedy(cause: String, remedy: Option<String>) -> String {
    match remedy {
        Some(remedy) => format!("{cause}; {remedy}"),
        None => cause,
    }
}

/// Shows at a terminal which VM is being planned, until the result is dropped.
pub fn show_planning(output: &Output, index: usize, count: usize) -> Meter {
    let mut meter = Meter::new(output);
    if output.stderr_is_terminal() {
        meter.show(&format!("planning VM {} of {count}", index + 1), 0, 0);
    }
    meter
}

/// Prints the plans of a dry run, and fails if a VM is blocked.
pub fn show<T>(output: &Output, action: Action, vms: &[Planned<T>]) -> Result<(), Failure> {
    let mut plans = Vec::new();
    let mut sheets = Vec::new();
    for vm in vms {
        let mut plan = vm.plan.to_json();
        plan["file"] = json!(vm.file);
        plans.push(plan);
        sheets.push(import_plan::source_vm(&vm.file, &vm.plan));
    }
    let shown = output.result(&Value::Array(plans), || sheets.join("\n"));
    refuse_blocked(action, vms).and(shown)
}

/// Fails if a VM is blocked. Otherwise prints the differences and warnings, and asks whether the sources are off.
pub fn approve<T>(
    session: &Session<'_>,
    action: Action,
    yes: bool,
    vms: &mut [Planned<T>],
) -> Result<(), Failure> {
    refuse_blocked(action, vms)?;
    for vm in vms.iter() {
        for difference in &vm.plan.differences {
            session.output.note(&escape(&format!("{}: {difference}", vm.label())));
        }
        for warning in &vm.plan.warnings {
            session.output.warning(&format!("{}: {warning}", vm.label()));
        }
    }
    confirm_stopped(session, action, yes, vms)
}

fn refuse_blocked<T>(action: Action, vms: &[Planned<T>]) -> Result<(), Failure> {
    let blocked = Vec::from_iter(vms.iter().filter(|vm| !vm.plan.blockers.is_empty()));
    if blocked.is_empty() {
        return Ok(());
    }
    let noun = action.noun;
    let message = match vms.len() {
        1 => format!("the {noun} is blocked, and nothing was changed:"),
        all => format!(
            "the {noun} of {} of {all} VMs is blocked, and nothing was changed:",
            blocked.len()
        ),
    };
    let mut failure = Failure::new(Exit::Refused, message);
    for vm in blocked {
        for blocker in &vm.plan.blockers {
            failure.details.push(format!("{}: {blocker}", vm.label()));
        }
    }
    Err(failure)
}

/// Asks once for all VMs of which nothing shows that they are off.
fn confirm_stopped<T>(
    session: &Session<'_>,
    action: Action,
    yes: bool,
    vms: &mut [Planned<T>],
) -> Result<(), Failure> {
    let unknown =
        Vec::from_iter(vms.iter_mut().filter(|vm| vm.plan.may_run_unnoticed && !vm.is_off));
    if unknown.is_empty() {
        return Ok(());
    }
    let names = Vec::from_iter(unknown.iter().map(|vm| vm.label())).join(", ");
    session.output.warning(&format!("Nothing shows whether these source VMs are off: {names}"));
    let command = format!("vm {} …", action.command);
    session.confirm(yes, &command, "Are they all off?", "check each one in its product first")?;
    for vm in unknown {
        vm.is_off = true;
    }
    Ok(())
}
