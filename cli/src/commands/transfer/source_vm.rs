//! Imports the VMs of other products from their descriptions, and cuts warm imports over.
//!
//! ```text
//! search (files, directories) -> plan each VM -> refuse, or confirm -> import or copy one after the other
//! ```

mod cutover;
mod execute;
mod local_source;
mod plan;
mod run;
mod search;
mod warm;
mod warm_disks;
mod wave;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use bellwether_import::Location;
use bellwether_proto::v1;
use bellwether_types::text::excerpt;

pub use self::cutover::cutover;
use self::plan::Import;
pub use self::search::unreadable;
use self::warm::WARM_IMPORT;
use self::wave::{Action, Planned};
use super::appliance::check_name;
use super::{has_descriptions, warm_copies};
use crate::args::VmImportArgs;
use crate::commands::Session;
use crate::exit::Failure;
use crate::output::Output;

/// A request takes one more directory, which is that of the description.
const DISK_DIRS_MAX: usize = 15;
const IMPORT: Action =
    Action { command: "import", noun: "import", doing: "importing", done: "imported" };

pub async fn import(
    session: &Session<'_>,
    args: VmImportArgs,
    options: v1::ApplianceOptions,
) -> Result<(), Failure> {
    let paths = paths(&args.sources)?;
    refuse_appliance_options(&args, &options)?;
    let common = common_request(&args, options)?;
    let descriptions = search::find(session.output, &paths)?;
    let count = descriptions.len();
    refuse_options_for_one(&args, count)?;
    let cluster = session.cluster()?;
    let warm_imports = warm_copies::list(&cluster).await?;
    let mut vms = Vec::new();
    for description in descriptions {
        let _meter = wave::show_planning(session.output, vms.len(), count);
        vms.push(plan::plan(session, &cluster, description, &common, &warm_imports).await?);
    }
    wave::block_duplicates(&mut vms);
    warn_of_unused_mappings(session.output, &args.descriptions.map_network, &vms);
    if args.dry_run {
        return wave::show(session.output, IMPORT, &vms);
    }
    wave::approve(session, IMPORT, args.descriptions.yes, &mut vms)?;
    if args.descriptions.warm {
        let copy = async |vm: &_| warm::copy(session, &cluster, vm).await;
        return run::each(session, &cluster, WARM_IMPORT, &vms, copy).await;
    }
    confirm_moves(session, args.descriptions.yes, &mut vms)?;
    let import = async |vm: &_| {
        let result = execute::import(session, &cluster, vm).await;
        run::conclude(session, &cluster, IMPORT, vm, result).await
    };
    run::each(session, &cluster, IMPORT, &vms, import).await
}

fn refuse_options_for_one(args: &VmImportArgs, count: usize) -> Result<(), Failure> {
    if count <= 1 {
        return Ok(());
    }
    let option = if args.name.is_some() {
        "--name"
    } else if args.descriptions.qmp.is_some() {
        "--qmp"
    } else {
        return Ok(());
    };
    Err(Failure::usage(format!("{option} is for one VM, not for {count}"))
        .remedy("omit it, or import that VM by itself"))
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
    let mut source = v1::ImportSource {
        directories: disk_directories(&given.disk_dir)?,
        adopt: given.adopt,
        warm: given.warm,
        convert: given.convert,
        skips_nic_names: given.no_nic_names,
        tags: given.tags.iter().cloned().collect(),
        ..Default::default()
    };
    if given.warm {
        let qmp = given.qmp.as_deref().map(search::absolute).transpose()?.unwrap_or_default();
        let host = warm_copies::this_host();
        source.origin = Some(v1::ClientOrigin { host, qmp, ..Default::default() });
    }
    source.networks.extend(mappings(&given.map_network)?);
    Ok(v1::VmImportRequest {
        source: Some(source),
        name: args.name.clone().unwrap_or_default(),
        storage: args.storage.clone().unwrap_or_default(),
        vm: Some(options),
        ..Default::default()
    })
}

fn mappings(given: &[(String, String)]) -> Result<BTreeMap<String, String>, Failure> {
    let mut networks = BTreeMap::new();
    for (from, to) in given {
        if networks.insert(from.clone(), to.clone()).is_some_and(|other| other != *to) {
            return Err(Failure::usage(format!("--map-network maps `{}` twice", excerpt(from)))
                .remedy("keep one, or tell its VLANs apart as NAME.VLAN"));
        }
    }
    Ok(networks)
}

fn disk_directories(given: &[PathBuf]) -> Result<Vec<String>, Failure> {
    if given.len() > DISK_DIRS_MAX {
        return Err(Failure::usage(format!("--disk-dir is given more than {DISK_DIRS_MAX} times"))
            .remedy("give a directory above them, or take fewer VMs at once"));
    }
    given.iter().map(|directory| search::absolute(directory)).collect()
}

fn warn_of_unused_mappings<T>(output: &Output, mappings: &[(String, String)], vms: &[Planned<T>]) {
    let mut networks = BTreeSet::new();
    for vm in vms {
        // A VM that was blocked before it was planned may be on any network.
        let Some(source) = &vm.plan.source else { return };
        for nic in &source.nics {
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

/// Asks once for all VMs whose adoption takes the files from the source, and then allows it for those.
fn confirm_moves(
    session: &Session<'_>,
    yes: bool,
    vms: &mut [Planned<Import>],
) -> Result<(), Failure> {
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
        vm.work.request.source.get_or_insert_default().moves_files = true;
    }
    Ok(())
}
