//! Size limits for the disaster recovery data in the state. Much of that data comes from other sites, which are not
//! trusted.

use std::collections::BTreeMap;
use std::path::Path;

use bellwether_types::VmId;
use bellwether_types::text::{excerpt, needs_escape, shorten};

use crate::command::Rejection;
use crate::dr::{ReplicaVm, VMS_MAX};
use crate::storage::catalog::{VOLUME_BYTES_MAX, check_name};

/// The highest generation, attempt or epoch that another site may send. It is low enough that later increments never
/// overflow.
pub(super) const COUNTER_MAX: u64 = 1 << 62;
/// The most files of one replicated VM, including removed disks that the journal still needs.
const FILES_MAX: usize = 256;
const NETWORKS_MAX: usize = 64;
const FILE_NAME_BYTES_MAX: usize = 128;
const PATH_BYTES_MAX: usize = 4_096;
const TOKEN_BYTES_MAX: usize = 256;
const ENCODED_BYTES_MAX: usize = 2 << 20;
const REASON_CHARS_MAX: usize = 1_000;

/// A reason, shortened and on one line.
pub(super) fn reason(text: &str) -> String {
    shorten(text, REASON_CHARS_MAX)
}

pub(super) fn check_count(what: &str, count: usize, max: usize) -> Result<(), Rejection> {
    if count <= max {
        Ok(())
    } else {
        Err(Rejection::invalid(format!("{count} {what} are too many; the limit is {max}")))
    }
}

pub(super) fn check_counter(what: &str, number: u64) -> Result<(), Rejection> {
    if (1..=COUNTER_MAX).contains(&number) {
        Ok(())
    } else {
        Err(Rejection::invalid(format!("{number} is not a valid {what}")))
    }
}

pub(super) fn check_line(what: &str, text: &str, bytes_max: usize) -> Result<(), Rejection> {
    if text.len() <= bytes_max && !text.contains(needs_escape) {
        Ok(())
    } else {
        Err(Rejection::invalid(format!(
            "the {what} `{}` must be one line of at most {bytes_max} bytes",
            excerpt(text)
        )))
    }
}

pub(super) fn check_encoded(what: &str, encoded: &[u8]) -> Result<(), Rejection> {
    check_count(&format!("bytes of a {what}"), encoded.len(), ENCODED_BYTES_MAX)
}

/// Checks a replication ID. The ID is used as a directory name, so it must be a UUID in its canonical spelling.
pub(super) fn check_id(id: &str) -> Result<(), Rejection> {
    if id.parse::<VmId>().is_ok_and(|uuid| uuid.to_string() == id) {
        Ok(())
    } else {
        Err(Rejection::invalid(format!("`{}` is not a valid replication ID", excerpt(id))))
    }
}

/// Returns the changed-block tracking tokens, or an empty map if they exceed the size limits. It does not fail, because
/// bad tokens must not block a change of the owner site. Without tokens, the disks are compared in full.
pub(super) fn valid_tokens(tokens: BTreeMap<String, String>) -> BTreeMap<String, String> {
    let is_valid = tokens.len() <= VMS_MAX * FILES_MAX
        && tokens.iter().all(|(file, token)| file.len().max(token.len()) <= TOKEN_BYTES_MAX);
    if is_valid { tokens } else { BTreeMap::new() }
}

pub(super) fn check_vms(vms: &BTreeMap<VmId, ReplicaVm>) -> Result<(), Rejection> {
    if vms.is_empty() {
        return Err(Rejection::invalid("a replication needs at least one VM"));
    }
    check_count("VMs in one replication", vms.len(), VMS_MAX)?;
    for vm in vms.values() {
        check_name("VM", &vm.name)?;
        check_count("files of one VM", vm.files.len(), FILES_MAX)?;
        check_count("networks of one VM", vm.networks.len(), NETWORKS_MAX)?;
        vm.networks.iter().try_for_each(|name| check_line("network", name, FILE_NAME_BYTES_MAX))?;
        for (name, file) in &vm.files {
            check_line("file name", name, FILE_NAME_BYTES_MAX)?;
            let path = Path::new(&file.path);
            if !path.is_absolute() || file.path.len() > PATH_BYTES_MAX {
                let path = excerpt(&file.path);
                return Err(Rejection::invalid(format!("`{path}` is not a valid absolute path")));
            }
            if file.bytes > VOLUME_BYTES_MAX {
                let text = format!("the file {name} of VM {} is larger than 64 TiB", vm.name);
                return Err(Rejection::invalid(text));
            }
        }
    }
    Ok(())
}
