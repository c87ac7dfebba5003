//! Imports the VMs of other products from their descriptions.
//!
//! ```text
//! search (files, directories) -> plan each VM -> refuse, or confirm -> execute one after the other
//! ```

mod execute;
mod plan;
mod search;

use std::collections::BTreeSet;
use std::path::PathBuf;

use bellwether_import::Location;
use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use serde_json::{Value, json};

use self::plan::Planned;
pub use self::search::unreadable;
use super::appliance::check_name;
use super::has_descriptions;
use crate::args::VmImportArgs;
use crate::commands::Session;
use crate::commands::work::Meter;
use crate::exit::{Exit, Failure};
use crate::output::{Output, ToJson, escape, import_plan};

/// A request takes one more directory, which is that of the description.
const DISK_DIRS_MAX: usize = 15;

pub async fn import(
    session: &Session<'_>,
    args: VmImportArgs,
    options: v1::ApplianceOptions,
) -> Result<(), Failure> {
    let paths = paths(&args.sources)?;
    refuse_appliance_options(&args, &options)?;
    let common = common_request(&args, options)?;
    let descriptions = search::find(session.output, &paths)?;
    if args.name.is_some() && descriptions.len() > 1 {
        return Err(Failure::usage(format!(
            "--name is for one VM, not for {}",
            descriptions.len()
        ))
        .remedy("omit it, or import that VM by itself"));
    }
    let cluster = session.cluster()?;
    let count = descriptions.len();
    let mut vms = Vec::new();
    for description in descriptions {
        let mut meter = Meter::new(session.output);
        if session.output.stderr_is_terminal() {
            meter.show(&format!("planning VM {} of {count}", vms.len() + 1), 0, 0);
        }
        vms.push(plan::plan(session, &cluster, description, &common).await?);
    }
    plan::block_duplicates(&mut vms);
    warn_of_unused_mappings(session.output, &args.descriptions.map_network, &vms);
    if args.dry_run {
        return show(session.output, &vms);
    }
    refuse_blocked(&vms)?;
    for vm in &vms {
        for difference in &vm.plan.differences {
            session.output.note(&escape(&format!("{}: {difference}", vm.label())));
        }
        for warning in &vm.plan.warnings {
            session.output.warning(&format!("{}: {warning}", vm.label()));
        }
    }
    confirm_stopped(session, args.descriptions.yes, &vms)?;
    confirm_moves(session, args.descriptions.yes, &mut vms)?;
    execute::import_all(session, &cluster, &vms).await
}

fn paths(sources: &[Location]) -> Result<Vec<PathBuf>, Failure> {
    let mut paths = Vec::new();
    for source in sources {
        if let Location::File(path) = source {
            path.metadata().map_err(|error| unreadable(path, &error))?;
            if has_descriptions(source) {
                paths.push(path.clone());
                continue;
            }
        }
        let source = excerpt(&source.to_string());
        return Err(Failure::usage(format!(
            "`{source}` is neither a directory nor a .vmx, .conf, .xml or .json file on this machine"
        ))
        .remedy("import an OVA, an .ovf file or a URL with a command of its own"));
    }
    Ok(paths)
}

fn refuse_appliance_options(
    args: &VmImportArgs,
    options: &v1::ApplianceOptions,
) -> Result<(), Failure> {
    let option = if args.download.checksum.is_some() {
        "--checksum"
    } else if args.download.on_cluster {
        "--on-cluster"
    } else if !options.configuration.is_empty() {
        "--configuration"
    } else {
        return Ok(());
    };
    Err(Failure::usage(format!("{option} applies only to an OVA or an .ovf file"))
        .remedy("omit it"))
}

/// The part of the request that is the same for all VMs.
fn common_request(
    args: &VmImportArgs,
    options: v1::ApplianceOptions,
) -> Result<v1::VmImportRequest, Failure> {
    let given = &args.descriptions;
    if let Some(name) = &args.name {
        check_name(name)?;
    }
    if given.disk_dir.len() > DISK_DIRS_MAX {
        return Err(Failure::usage(format!("--disk-dir is given more than {DISK_DIRS_MAX} times"))
            .remedy("give a directory above them, or import fewer VMs at once"));
    }
    let mut source = v1::ImportSource { adopt: given.adopt, ..Default::default() };
    for directory in &given.disk_dir {
        source.directories.push(search::absolute(directory)?);
    }
    for (from, to) in &given.map_network {
        if source.networks.insert(from.clone(), to.clone()).is_some_and(|other| other != *to) {
            return Err(Failure::usage(format!("--map-network maps `{}` twice", excerpt(from)))
                .remedy("keep one, or tell its VLANs apart as NAME.VLAN"));
        }
    }
    Ok(v1::VmImportRequest {
        source: Some(source),
        name: args.name.clone().unwrap_or_default(),
        storage: args.storage.clone().unwrap_or_default(),
        vm: Some(options),
        ..Default::default()
    })
}

fn warn_of_unused_mappings(output: &Output, mappings: &[(String, String)], vms: &[Planned]) {
    let mut networks = BTreeSet::new();
    for vm in vms.iter().filter_map(|vm| vm.plan.source.as_ref()) {
        for nic in &vm.nics {
            let name = nic.network.to_ascii_lowercase();
            networks.insert(format!("{name}.{}", nic.vlan));
            networks.insert(name);
        }
    }
    for (from, _) in mappings {
        if !networks.contains(&from.to_ascii_lowercase()) {
            output
                .warning(&format!("--map-network names `{}`, but no NIC is on it", excerpt(from)));
        }
    }
}

/// Prints the plans of a dry run, and fails if a VM is blocked.
fn show(output: &Output, vms: &[Planned]) -> Result<(), Failure> {
    let mut plans = Vec::new();
    let mut sheets = Vec::new();
    for vm in vms {
        let mut plan = vm.plan.to_json();
        plan["file"] = json!(vm.file);
        plans.push(plan);
        sheets.push(import_plan::source_vm(&vm.file, &vm.plan));
    }
    let shown = output.result(&Value::Array(plans), || sheets.join("\n"));
    refuse_blocked(vms).and(shown)
}

fn refuse_blocked(vms: &[Planned]) -> Result<(), Failure> {
    let blocked = Vec::from_iter(vms.iter().filter(|vm| !vm.plan.blockers.is_empty()));
    if blocked.is_empty() {
        return Ok(());
    }
    let message = match vms.len() {
        1 => "the import is blocked, and nothing was changed:".to_owned(),
        all => format!(
            "the import of {} of {all} VMs is blocked, and nothing was changed:",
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

/// Asks once for all VMs whose files cannot show that they run: Proxmox VE takes no locks, and nothing shows another
/// host's writes to a block device.
fn confirm_stopped(session: &Session<'_>, yes: bool, vms: &[Planned]) -> Result<(), Failure> {
    let mut names = Vec::new();
    for vm in vms {
        let is_proxmox = vm.plan.source.as_ref().is_some_and(|it| it.product == "proxmox");
        if is_proxmox || vm.upload.as_ref().is_some_and(|it| it.has_block_device) {
            names.push(vm.label());
        }
    }
    if names.is_empty() {
        return Ok(());
    }
    session
        .output
        .warning(&format!("Nothing shows whether these source VMs are off: {}", names.join(", ")));
    session.confirm(yes, "vm import …", "Are they all off?", "check each one in its product first")
}

/// Asks once for all VMs whose adoption takes the files from the source, and then allows it for those.
fn confirm_moves(session: &Session<'_>, yes: bool, vms: &mut [Planned]) -> Result<(), Failure> {
    let moved = Vec::from_iter(vms.iter_mut().filter(|vm| vm.plan.needs_confirmation));
    if moved.is_empty() {
        return Ok(());
    }
    let names = Vec::from_iter(moved.iter().map(|vm| vm.label())).join(", ");
    session.output.warning(&format!(
        "The storage has no reflinks, so these source VMs lose their disks and cannot be started again: {names}"
    ));
    session.confirm(yes, "vm import …", "Move their files?", "omit --adopt to copy the disks")?;
    for vm in moved {
        vm.request.source.get_or_insert_default().moves_files = true;
    }
    Ok(())
}
