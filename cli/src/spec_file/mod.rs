//! Builds a VM specification from a file and from command-line options.

mod cloud_init;
mod file;
mod hardware;
mod settings;
mod ssh_keys;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;

use bellwether_proto::v1;
use bellwether_types::Arbiter;
use bellwether_types::text::{excerpt, shorten};
use bellwether_types::vm::check_monitor_limits;
use bellwether_types::vm::settings::{Field, Holder, Values, table};
use bellwether_types::vm::{DiskSpec, MachineType, Os, Revision, Spec, VmOptions, VmSpec};

pub use self::cloud_init::{seed_warning, static_network};
use self::file::{DiskEntry, NicEntry, NumberOrText, SpecKeys};
pub use self::file::{SpecFile, VmState, read_structured};
use crate::args::{CreateArgs, RuleArgs};
use crate::exit::{Exit, Failure};
use crate::parse::{self, DiskArg, DiskSource, GroupError, GroupRule, NicArg};

/// The longest path or name in a specification: `PATH_MAX` of Linux, less its NUL.
const VALUE_BYTES_MAX: usize = 4095;
/// The maximum length of a validation error. It needs a limit because the checks quote the offending value in full.
const REFUSAL_CHARS_MAX: usize = 300;

/// A specification in which nodes, managed disks and networks are still names.
#[derive(Clone, PartialEq, Debug)]
pub struct Draft {
    /// The specification, without `possible_owners`, `disks` and `nics`.
    pub spec: Spec,
    pub disks: Vec<DiskArg>,
    pub cdroms: [Option<v1::Cdrom>; 2],
    pub os: Option<Os>,
    /// The machine type if the user named it, or `None` if it follows from other settings.
    pub machine: Option<MachineType>,
    /// The revision if the user named it. Otherwise `spec` has the lowest that suffices, and the cluster chooses.
    pub revision: Option<Revision>,
    pub nics: Vec<NicArg>,
    /// Whether the VM gets a NIC on the network `default`, if that network exists.
    pub wants_default_nic: bool,
    /// The possible owners, as node names or numbers.
    pub owners: Vec<String>,
    pub rules: v1::VmChanges,
    pub arbiter: Option<Arbiter>,
    pub pool: Option<String>,
    pub encrypt: bool,
    pub cloud_init: Option<v1::CloudInit>,
    /// The VM's tags, description and heartbeat policy, or `None` if none of them is set.
    pub edit: Option<v1::EditVmRequest>,
}

impl Draft {
    /// All plain settings, of which those that the user left out have their defaults.
    pub fn settings(&self) -> Values {
        let mut values = self.rules.setting_values();
        values.extend(self.spec.setting_values());
        values.extend(self.arbiter.as_ref().map(Holder::setting_values).unwrap_or_default());
        values.extend(self.edit.as_ref().map(Holder::setting_values).unwrap_or_default());
        values.with_defaults()
    }

    /// The managed disks to create, in the order of the VM's disks.
    pub fn new_disks(&self) -> Vec<v1::NewDisk> {
        let new = |disk: &DiskArg| match &disk.source {
            DiskSource::New(new) => Some(new.clone()),
            DiskSource::Path | DiskSource::Existing(_) => None,
        };
        self.disks.iter().filter_map(new).collect()
    }

    /// Runs the checks that need no cluster. Failing here gives the exit code for a wrong command line.
    fn check(&self) -> Result<(), Failure> {
        let mut names = BTreeSet::new();
        for name in self.disks.iter().filter_map(DiskArg::name) {
            if !names.insert(name) {
                return Err(invalid(format!("the disk `{name}` is given twice")));
            }
        }
        self.with_stand_ins().validate().map_err(invalid)?;
        check_lengths(self)
    }

    /// The specification with all its devices, with placeholder paths for managed disks.
    fn with_stand_ins(&self) -> Spec {
        let mut spec = self.spec.clone();
        let disks = self.disks.iter().map(|it| (it.spec.clone(), it.sector_bytes));
        let cds = self.cds().into_iter().map(|(_, cd)| (cd, None));
        for (mut disk, sector_bytes) in disks.chain(cds) {
            if disk.path.as_os_str().is_empty() {
                disk.path = stand_in_path(spec.disks.len()).into();
            }
            spec.disks.push(disk.clone());
            spec.set_large_sectors(&disk.path, sector_bytes.is_some_and(|bytes| bytes > 512));
        }
        spec.nics = self.nics.iter().map(|nic| nic.spec.clone()).collect();
        spec
    }
}

/// A placeholder path for the managed disk at this position, for checks that run before the real path is known.
pub fn stand_in_path(index: usize) -> String {
    format!("/managed-disk-{index}")
}

/// Builds and checks the specification. Options take precedence over the file.
pub fn draft(args: &CreateArgs) -> Result<Draft, Failure> {
    let file: SpecFile = args.file.as_deref().map(read_structured).transpose()?.unwrap_or_default();
    if file.rest.state.is_some() {
        return Err(Failure::usage("the key `state` is only for `bell apply`")
            .remedy("remove it; --start starts the new VM"));
    }
    draft_from(args, file, args.file.as_deref().and_then(Path::parent).unwrap_or(Path::new("")))
}

/// Builds the specification from a parsed file whose relative paths start at `directory`.
pub fn draft_from(args: &CreateArgs, file: SpecFile, directory: &Path) -> Result<Draft, Failure> {
    let mut given = given_settings(args, &file)?;
    let mut file = file.rest;
    let image_disk = image_disk(args, &file)?;
    let has_image = image_disk.is_some();
    if given.get(&table::MEMORY).is_none() && !has_image {
        return Err(Failure::usage("the VM's memory is missing"));
    }
    let first_boot = file.cloud_init.under(&args.cloud_init, directory)?;
    let mut draft = Draft {
        spec: base_spec(args, &file)?,
        cdroms: [
            args.pc.cdrom.clone().or(word(file.cdrom.as_deref(), parse::cdrom)?),
            args.pc.cdrom2.clone().or(word(file.cdrom2.as_deref(), parse::cdrom)?),
        ],
        os: args.pc.os.or(word(file.os.as_deref(), parse::os)?),
        machine: None,
        revision: None,
        wants_default_nic: has_image && !args.no_nic && args.nics.is_empty() && file.nics.is_none(),
        disks: disks(args, &mut file, image_disk)?,
        nics: if args.nics.is_empty() && !args.no_nic {
            file.nics
                .take()
                .into_iter()
                .flatten()
                .map(NicEntry::into_arg)
                .collect::<Result<_, _>>()?
        } else {
            args.nics.clone()
        },
        owners: given_or(
            args.owners.clone(),
            file.possible_owners.iter().map(NumberOrText::word).collect(),
        ),
        rules: rules(&args.rules, &file)?,
        arbiter: given.remove(&table::ARBITER).and_then(|it| Arbiter::from_value(&it)),
        pool: args.pool.clone().or(word(file.pool.as_deref(), parse::name)?),
        encrypt: args.encrypt || file.encrypt,
        cloud_init: cloud_init::settings(&first_boot, has_image)?,
        edit: edit(args, &file, &mut given)?,
    };
    draft.equip(args, &mut file, &mut given)?;
    draft.rules.take_settings(&mut given);
    draft.check()?;
    Ok(draft)
}

/// The plain settings that the options and the file give.
fn given_settings(args: &CreateArgs, file: &SpecFile) -> Result<Values, Failure> {
    let mut texts = file.rest.settings.clone();
    settings::check_agreement(&file.settings, &file.rest.settings)?;
    texts.extend(file.settings.clone());
    if let Some(hardware) = &file.rest.hardware {
        settings::check_agreement(&hardware.settings, &file.rest.settings)?;
        texts.extend(hardware.settings.clone());
    }
    let has_option = args.settings.0.get(&table::MEMORY).is_some();
    if let Some(size) = &file.rest.memory {
        let other = texts.insert(table::MEMORY.name.into(), size.word());
        if other.is_some_and(|it| !it.is_empty()) && !has_option {
            return Err(Failure::usage("the file sets both memory and memory_mib; remove one"));
        }
    }
    if has_option {
        texts.remove(table::MEMORY.name);
    }
    if let Some(size) = &file.rest.max_memory
        && !size.word().is_empty()
    {
        texts.insert(table::MAX_MEMORY.name.into(), size.word());
    }
    let mut values = settings::parse(&texts)?;
    values.extend(args.settings.0.clone());
    Ok(values)
}

/// The specification without devices, and with the default of each plain setting.
fn base_spec(args: &CreateArgs, file: &SpecKeys) -> Result<Spec, Failure> {
    let name = args.name.clone().or(file.name.clone());
    let oem_strings = given_or(args.oem_strings.clone(), file.oem_strings.clone());
    let mut spec = Spec::from(VmSpec {
        name: name.ok_or_else(|| Failure::usage("the VM's name is missing"))?,
        vcpus: 0,
        memory_mib: 0,
        kernel: None,
        initrd: None,
        cmdline: String::new(),
        disks: Vec::new(),
        nics: Vec::new(),
        possible_owners: BTreeSet::new(),
        priority: 0,
        restart: Default::default(),
        options: VmOptions { oem_strings, ..Default::default() },
    });
    spec.take_settings(&mut Values::default().with_defaults());
    Ok(spec)
}

/// The disk that `--image` asks for.
fn image_disk(args: &CreateArgs, file: &SpecKeys) -> Result<Option<DiskArg>, Failure> {
    let image = args.image.clone().or(word(file.image.as_deref(), parse::name)?);
    let size = file.disk_size.as_ref().map(NumberOrText::word);
    let bus = args.pc.disk_bus.or(word(file.disk_bus.as_deref(), parse::disk_bus)?);
    match (image, args.disk_size.or(word(size.as_deref(), parse::disk_bytes)?)) {
        (None, None) if bus.is_some() => Err(Failure::usage(
            "--disk-bus is the bus of the disk that --image creates",
        )
        .remedy("add --image NAME, or give each disk its bus, as in --disk size=20G,bus=sata")),
        (None, None) => Ok(None),
        (None, Some(_)) => {
            Err(Failure::usage("--disk-size is the size of the disk that --image creates")
                .remedy("add --image NAME, or create an empty disk with --disk size=SIZE"))
        }
        (Some(image), bytes) => {
            let new = v1::NewDisk { image, bytes: bytes.unwrap_or(0), ..v1::NewDisk::default() };
            let mut spec = DiskSpec::raw("");
            spec.options.bus = bus.unwrap_or_default();
            Ok(Some(DiskArg { has_bus: bus.is_some(), ..DiskArg::of(DiskSource::New(new), spec) }))
        }
    }
}

fn disks(
    args: &CreateArgs,
    file: &mut SpecKeys,
    first: Option<DiskArg>,
) -> Result<Vec<DiskArg>, Failure> {
    let mut disks = if args.disks.is_empty() {
        file.disks.drain(..).map(DiskEntry::into_arg).collect::<Result<_, _>>()?
    } else {
        args.disks.clone()
    };
    disks.splice(..0, first);
    if args.storage.is_some() && !disks.iter().any(|disk| matches!(disk.source, DiskSource::New(_)))
    {
        return Err(Failure::usage("--storage has no effect: the VM has no new disk")
            .remedy("add --image NAME or --disk size=SIZE"));
    }
    let storage = args.storage.clone().or(word(file.storage.as_deref(), parse::name)?);
    for disk in &mut disks {
        let DiskSource::New(new) = &mut disk.source else { continue };
        new.encrypt = args.encrypt || file.encrypt;
        if new.storage.is_empty() {
            new.storage = storage.clone().unwrap_or_default();
        }
    }
    Ok(disks)
}

/// Tags on the command line are added to those of the file. Moves the settings of an edit out of `given`.
fn edit(
    args: &CreateArgs,
    file: &SpecKeys,
    given: &mut Values,
) -> Result<Option<v1::EditVmRequest>, Failure> {
    let mut edit = v1::EditVmRequest {
        set_tags: file.tags.clone().into_iter().chain(args.profile.tags.clone()).collect(),
        monitor: args.profile.application.over(file.monitor.message()?),
        ..v1::EditVmRequest::default()
    };
    edit.take_settings(given);
    if let Some(it) = &edit.monitor {
        check_monitor_limits(it.interval_s, it.failures, it.start_period_s).map_err(invalid)?;
    }
    if edit == v1::EditVmRequest::default() { Ok(None) } else { Ok(Some(edit)) }
}

/// A list on the command line replaces that of the file.
fn given_or<T>(given: Vec<T>, file: Vec<T>) -> Vec<T> {
    if given.is_empty() { file } else { given }
}

fn invalid(error: impl ToString) -> Failure {
    Failure::usage(shorten(&error.to_string(), REFUSAL_CHARS_MAX))
}

/// Refuses overlong values here. Otherwise the cluster would refuse them, and quote them in full in its error.
fn check_lengths(Draft { spec, disks, owners, rules, .. }: &Draft) -> Result<(), Failure> {
    for path in spec.kernel.iter().chain(&spec.initrd) {
        check_length(&path.to_string_lossy())?;
    }
    for disk in disks {
        check_length(&disk.spec.path.to_string_lossy())?;
    }
    let mut names: Vec<&String> = owners.iter().collect();
    if let Some(list) = &rules.preferred_owners {
        names.extend(&list.nodes);
    }
    if let Some(list) = &rules.start_after {
        names.extend(&list.vms);
    }
    for list in rules.anti_affinity.iter().chain(&rules.affinity) {
        names.extend(list.groups.keys());
    }
    for name in names {
        check_length(name)?;
    }
    Ok(())
}

fn check_length(value: &str) -> Result<(), Failure> {
    if value.len() > VALUE_BYTES_MAX {
        return Err(Failure::usage(format!(
            "`{}` is too long; the limit for a path or name is {VALUE_BYTES_MAX} bytes",
            excerpt(value)
        )));
    }
    Ok(())
}

/// Parses a value of the file like one on the command line. An empty value counts as absent.
fn word<T, E: Display>(
    word: Option<&str>,
    read: impl Fn(&str) -> Result<T, E>,
) -> Result<Option<T>, Failure> {
    match word {
        None | Some("") => Ok(None),
        Some(word) => read(word).map(Some).map_err(|error| Failure::usage(error.to_string())),
    }
}

/// Parses a table of groups and their strengths.
fn groups(
    table: Option<&BTreeMap<String, String>>,
    read: fn(&str) -> Result<GroupRule, GroupError>,
) -> Result<Option<Vec<GroupRule>>, Failure> {
    let Some(table) = table else { return Ok(None) };
    let mut rules = Vec::new();
    for (group, strength) in table {
        let rule = read(&format!("{group}:{strength}"));
        rules.push(rule.map_err(|error| Failure::usage(error.to_string()))?);
    }
    Ok(Some(rules))
}

/// Merges the file's rules with the options, which take precedence. Both use the same syntax.
fn rules(args: &RuleArgs, file: &SpecKeys) -> Result<v1::VmChanges, Failure> {
    let from_file = RuleArgs {
        prefer: file
            .preferred_owners
            .as_ref()
            .map(|all| all.iter().map(NumberOrText::word).collect()),
        apart: groups(file.anti_affinity.as_ref(), parse::apart)?,
        affinity: groups(file.affinity.as_ref(), parse::affinity)?,
        after: file.start_after.clone(),
    };
    let given = args.changes();
    let file = from_file.changes();
    Ok(v1::VmChanges {
        preferred_owners: given.preferred_owners.or(file.preferred_owners),
        anti_affinity: given.anti_affinity.or(file.anti_affinity),
        affinity: given.affinity.or(file.affinity),
        start_after: given.start_after.or(file.start_after),
        ..v1::VmChanges::default()
    })
}

/// Converts each word, which is a node's name or number, into that node's ID.
pub fn owner_numbers(words: &[String], nodes: &[v1::Node]) -> Result<Vec<u64>, Failure> {
    let number = |word: &String| {
        let found = nodes.iter().find(|node| node.name == *word || node.id.to_string() == *word);
        found.map(|node| node.id).ok_or_else(|| {
            Failure::new(
                Exit::NotFound,
                format!("invalid possible owner: there is no node `{}`", excerpt(word)),
            )
            .remedy("`bell node list` shows the nodes")
        })
    };
    words.iter().map(number).collect()
}
