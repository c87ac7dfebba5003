//! Notices the files that VMware keeps beside the disks of a running VM.

use std::io::Read;
use std::path::Path;

use bellwether_broker::fs::{self, Entry, Open};
use bellwether_input::has_extension;
use bellwether_proto::v1;
use rustix::fs::OFlags;

use crate::Error;
use crate::source_vm::{DESCRIPTION_BYTES_MAX, read_description};

/// Whose lock or swap file an entry is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    Source,
    Unknown,
    /// Also for an entry that is neither.
    Other,
}

/// The directory of a source's disk.
struct Directory<'a> {
    path: &'a Path,
    entries: Vec<Entry>,
    vm_name: &'a str,
    /// In lower case.
    disk_name: String,
}

/// Fails if a lock or swap file beside a VMDK may be that of the VM with this name.
pub(super) fn check_stopped(disk: &Path, vm_name: &str) -> Result<(), Error> {
    if !has_extension(disk, "vmdk") {
        return Ok(());
    }
    let path = fs::parent(disk);
    let entries =
        fs::read_dir(path).map_err(|source| Error::Open { path: path.to_owned(), source })?;
    let disk_name = disk.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let directory = Directory { path, entries, vm_name, disk_name };
    for entry in &directory.entries {
        let (doubt, remedy) = match directory.owner(entry) {
            Owner::Other => continue,
            Owner::Source => (
                "",
                "shut the VM down, and close it in VMware; if it is off and this was left by a crash or a copy, remove it",
            ),
            Owner::Unknown => (
                ", and nothing shows which VM it belongs to",
                "shut down all VMs of that directory, or move this one to its own; if they are off, remove the file",
            ),
        };
        let sign = format!("`{}` exists{doubt}", path.join(&entry.name).display());
        return Err(Error::SourceRuns { sign, remedy });
    }
    Ok(())
}

impl Directory<'_> {
    /// Workstation locks each disk and the `.vmx` with a directory `FILE.lck`. ESXi names swap files after the `.vmx`,
    /// and on NFS it locks with `.lck-ID` files.
    fn owner(&self, entry: &Entry) -> Owner {
        let name = entry.name.to_string_lossy().to_lowercase();
        if name.starts_with(".lck-") {
            Owner::Unknown
        } else if entry.is_dir && name.strip_suffix(".lck") == Some(self.disk_name.as_str()) {
            Owner::Source
        } else if let Some(locked) = name.strip_suffix(".vmx.lck") {
            self.owner_by_vmx(|stem| stem == locked)
        } else if has_extension(Path::new(&name), "vswp") {
            self.owner_by_vmx(|stem| {
                name.starts_with(&format!("{stem}-")) || name.starts_with(&format!("vmx-{stem}-"))
            })
        } else {
            Owner::Other
        }
    }

    /// Judges by the `.vmx` files whose stems, in lower case, fit.
    fn owner_by_vmx(&self, fits: impl Fn(&str) -> bool) -> Owner {
        let mut owner = Owner::Unknown;
        for entry in &self.entries {
            let name = entry.name.to_string_lossy().to_lowercase();
            if name.strip_suffix(".vmx").is_some_and(&fits) {
                match read_vmx(&self.path.join(&entry.name)) {
                    None => return Owner::Unknown,
                    Some(vm) if self.is_source(&vm) => return Owner::Source,
                    Some(_) => owner = Owner::Other,
                }
            }
        }
        owner
    }

    fn is_source(&self, vm: &v1::SourceVm) -> bool {
        let mut names = vm.disks.iter().filter_map(|disk| disk.file.rsplit('/').next());
        vm.name == self.vm_name || names.any(|name| name.to_lowercase() == self.disk_name)
    }
}

fn read_vmx(path: &Path) -> Option<v1::SourceVm> {
    if !fs::stat(path).ok()?.is_file() {
        return None;
    }
    let flags = OFlags::NONBLOCK | OFlags::NOFOLLOW;
    let file = fs::open(path, Open::read().flags(flags.bits().cast_signed())).ok()?;
    let mut bytes = Vec::new();
    file.take(DESCRIPTION_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).ok()?;
    read_description(path.file_name()?.to_str()?, &bytes).ok()
}
