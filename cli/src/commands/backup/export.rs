//! `bell backup export`.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bellwether_broker::fs::sync_dir;
use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::reader::Reader;
use super::source::Source;
use super::{cancellable, choice};
use crate::args::BackupExportArgs;
use crate::commands::transfer::unwritable;
use crate::commands::work::Meter;
use crate::commands::{Session, check_path};
use crate::exit::{Exit, Failure};
use crate::output::{ToJson, escape, local};

const SPECIFICATION: &str = "vm.json";
/// Blocks of this size that are all zero become holes.
const HOLE_BYTES: usize = 4096;

pub async fn run(session: &Session<'_>, args: BackupExportArgs) -> Result<(), Failure> {
    session.refuse_detached_transfer()?;
    check_path("--to", &args.to)?;
    let directory = std::path::absolute(&args.to).map_err(|error| unwritable(&args.to, &error))?;
    let source = Source::open(session, &args.source)?;
    let what = format!("export {}", args.choice.vm);
    let (backup, paths) = cancellable(session, &what, async {
        let mut reader = Reader::open(&source, &what, choice(&args.choice, None)).await?;
        reader.notes.iter().for_each(|note| session.output.warning(note));
        if reader.vm.networks.iter().any(|nic| !nic.firewall.is_empty()) {
            session.output.warning("vm.json cannot hold a quarantine or firewall rules: a VM that is created from it has none");
        }
        let paths = export(session, &mut reader, &directory).await?;
        Ok((reader.backup, paths))
    })
    .await?;
    let json = json!({ "backup": backup.to_json(), "path": directory, "files": paths });
    session.output.result(&json, || {
        let id = &backup.id;
        let vm = &backup.vm;
        let at = local(backup.at_ms);
        let head = format!("backup {id} of VM {vm} ({at}) exported:");
        let lines = paths.iter().map(|path| format!("  {}", path.display()));
        std::iter::once(head).chain(lines).map(|line| escape(&line) + "\n").collect()
    })
}

async fn export(
    session: &Session<'_>,
    reader: &mut Reader<'_>,
    directory: &Path,
) -> Result<Vec<PathBuf>, Failure> {
    let files = reader.backup.files.clone();
    let mut paths = Vec::new();
    for file in &files {
        if !is_plain(&file.name) {
            let message =
                format!("the backup has a file with the invalid name `{}`", excerpt(&file.name));
            return Err(Failure::new(Exit::Refused, message));
        }
        paths.push(directory.join(file_name(&reader.vm, &file.name)));
    }
    let specification_path = directory.join(SPECIFICATION);
    paths.push(specification_path.clone());
    if let Some(taken) = paths.iter().find(|path| path.symlink_metadata().is_ok()) {
        return Err(unwritable(taken, &ErrorKind::AlreadyExists.into()));
    }
    let mut staging = Staging::new(directory).map_err(|error| unwritable(directory, &error))?;
    let total_bytes = files.iter().fold(0, |sum, file| file.bytes.saturating_add(sum));
    let mut meter = Meter::new(session.output);
    let mut done_bytes = 0_u64;
    let step = format!("exporting {}", reader.backup.vm);
    for (file, path) in files.iter().zip(&paths) {
        let failed = |error| unwritable(path, &error);
        let partial = staging.add(path).map_err(failed)?;
        partial.set_len(file.bytes).map_err(failed)?;
        let write = |offset: u64, data: &[u8]| {
            meter.show(&step, done_bytes + offset, total_bytes);
            write_sparse(&partial, offset, data).map_err(failed)
        };
        reader.read(&file.name, 0..file.bytes, write).await?;
        done_bytes += file.bytes;
    }
    let text = format!("{:#}\n", specification(&reader.vm, directory));
    let written = staging.add(&specification_path).and_then(|mut it| it.write_all(text.as_bytes()));
    written.map_err(|error| unwritable(&specification_path, &error))?;
    staging.publish()?;
    Ok(paths)
}

/// Whether a name from a repository is safe as a file name, and cannot lead out of the export directory.
fn is_plain(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// The name of an exported file. A disk gets its format as the extension, because a read-only disk may be qcow2.
fn file_name(vm: &v1::BackedUpVm, name: &str) -> String {
    let index = vm.disks.iter().position(|disk| disk.file == name);
    match index.and_then(|index| vm.spec.as_ref()?.disks.get(index)) {
        Some(disk) if disk.format == "qcow2" => format!("{name}.qcow2"),
        _ if name.starts_with("disk-") => format!("{name}.raw"),
        _ => name.to_owned(),
    }
}

fn write_sparse(file: &File, offset: u64, data: &[u8]) -> io::Result<()> {
    const ZEROS: [u8; HOLE_BYTES] = [0; HOLE_BYTES];
    let write = |from: usize, to: usize| file.write_all_at(&data[from..to], offset + from as u64);
    let mut unwritten = 0;
    for (start, block) in (0..).step_by(HOLE_BYTES).zip(data.chunks(HOLE_BYTES)) {
        if block == &ZEROS[..block.len()] {
            write(unwritten, start)?;
            unwritten = start + block.len();
        }
    }
    write(unwritten, data.len())
}

/// The VM in the format of `bell vm create --file`. Possible and preferred owners are left out, because their node IDs
/// are valid in only one cluster.
fn specification(vm: &v1::BackedUpVm, directory: &Path) -> Value {
    let mut recovered = vm.clone();
    recovered.recover_named_settings();
    let vm = &recovered;
    // Name every field, so that adding one fails to compile until someone decides how to export it (ADR 0053).
    #[rustfmt::skip]
    let v1::BackedUpVm {
        spec, rules, arbiter, tags, description, heartbeat_restart_s, networks, disks, cpu_weight, cpu_limit_percent,
        monitor, fault_tolerance,
        // A specification file cannot express these fields.
        values: _, quarantined: _, quarantine_allow: _, pending: _, other_pending: _, forwards: _, cdrom: _,
        second_cdrom: _,
        // These fields are meaningful only in the VM's own cluster.
        cluster_id: _, start_after_ids: _, peer_name: _, is_complete: _, generation_seed: _,
    } = vm;
    let path = |name: &str| directory.join(file_name(vm, name)).display().to_string();
    let mut spec = spec.clone().unwrap_or_default();
    spec.possible_owners.clear();
    for (name, file) in [("kernel", &mut spec.kernel), ("initrd", &mut spec.initrd)] {
        if !file.is_empty() {
            *file = path(name);
        }
    }
    for (disk, backed_up) in spec.disks.iter_mut().zip(disks) {
        disk.path = path(&backed_up.file);
    }
    let mut file = spec.to_json();
    let nics = file["nics"].as_array_mut().into_iter().flatten();
    for (nic, attached) in nics.zip(networks) {
        nic["mac"] = json!(attached.mac);
        if !attached.network.is_empty() {
            nic["network"] = json!(attached.network);
            nic["bridge"] = Value::Null;
            nic["vlan"] = Value::Null;
        }
    }
    let rules = rules.clone().unwrap_or_default();
    let affinity = if rules.affinity.is_empty() { None } else { Some(&rules.affinity) };
    let restarts = match rules.restarts_max {
        0 => None,
        count => Some(format!("{count}/{}s", rules.restarts_period_s)),
    };
    let heartbeat = match *heartbeat_restart_s {
        0 => None,
        seconds => Some(format!("{seconds}s")),
    };
    let cpu_limit = match *cpu_limit_percent {
        0 => None,
        percent => Some(format!("{percent}%")),
    };
    for (key, value) in [
        ("affinity", json!(affinity)),
        ("anti_affinity", json!(rules.anti_affinity)),
        ("start_after", json!(rules.start_after)),
        ("restarts", json!(restarts)),
        ("pre_copy", json!(rules.pre_copy)),
        ("downtime_ms", json!(rules.downtime_ms)),
        ("arbiter", json!(arbiter)),
        ("description", json!(description)),
        ("heartbeat_restart", json!(heartbeat)),
        ("cpu_weight", json!(cpu_weight)),
        ("monitor", json!(monitor.as_ref().map(monitor_entry))),
        ("fault_tolerance", json!(fault_tolerance)),
        ("cpu_limit", json!(cpu_limit)),
    ] {
        file[key] = value;
    }
    remove_defaults(&mut file);
    // Add the tags only now. `remove_defaults` drops empty values, but a tag with an empty value must be kept.
    file["tags"] = json!(tags);
    file
}

fn monitor_entry(it: &v1::ApplicationMonitor) -> Value {
    json!({
        "command": it.command(),
        "interval": format!("{}s", it.interval_s()),
        "failures": it.failures(),
        "start_period": format!("{}s", it.start_period_s()),
        "restart": it.restart(),
        "delays_dependents": it.delays_dependents(),
    })
}

fn remove_defaults(value: &mut Value) {
    let defaults = [Value::Null, json!(""), json!(0), json!(false), json!([]), json!({})];
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_defaults),
        Value::Object(fields) => {
            // Drop the fields with default values, but keep slot 0, which differs from having no slot.
            fields.retain(|key, value| {
                !defaults.contains(value) || (key == "slot" && value.is_number())
            });
            fields.values_mut().for_each(remove_defaults);
        }
        _ => {}
    }
}

/// The files of an export in progress. If it is dropped before all of them are published, it removes the files and any
/// directories that it created.
struct Staging {
    directory: PathBuf,
    created_directories: Vec<PathBuf>,
    partial: Vec<(NamedTempFile, PathBuf)>,
    renamed: Vec<PathBuf>,
}

impl Staging {
    fn new(directory: &Path) -> io::Result<Self> {
        let missing = directory.ancestors().take_while(|it| it.symlink_metadata().is_err());
        let staging = Self {
            directory: directory.to_owned(),
            created_directories: missing.map(Path::to_owned).collect(),
            partial: Vec::new(),
            renamed: Vec::new(),
        };
        std::fs::create_dir_all(directory)?;
        Ok(staging)
    }

    fn add(&mut self, path: &Path) -> io::Result<File> {
        let partial = tempfile::Builder::new()
            .prefix("bell-")
            .suffix(".exporting")
            .tempfile_in(&self.directory)?;
        let file = partial.as_file().try_clone()?;
        self.partial.push((partial, path.to_owned()));
        Ok(file)
    }

    fn publish(mut self) -> Result<(), Failure> {
        for (partial, path) in &self.partial {
            partial.as_file().sync_all().map_err(|error| unwritable(path, &error))?;
        }
        for (partial, path) in std::mem::take(&mut self.partial) {
            partial.persist_noclobber(&path).map_err(|it| unwritable(&path, &it.error))?;
            self.renamed.push(path);
        }
        sync_dir(&self.directory).map_err(|error| unwritable(&self.directory, &error))?;
        self.renamed.clear();
        self.created_directories.clear();
        Ok(())
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        self.partial.clear();
        self.renamed.iter().for_each(|path| drop(std::fs::remove_file(path)));
        self.created_directories.iter().for_each(|path| drop(std::fs::remove_dir(path)));
    }
}
