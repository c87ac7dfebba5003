//! Recalls the delegations that newer kernels grant for reclaimed files, although their runners had declined them.
//!
//! If a host died with one, the change of owner for its VM's failover would wait for the NFS lease.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use bellwether_claim::ownership::OWNERS;
use rustix::fs::OFlags;

/// Begins the recall for each file below `root` that a runner may own. It does not wait for the clients.
pub fn recall_from_runners(root: &Path) {
    let flags = (OFlags::NONBLOCK | OFlags::NOFOLLOW).bits().cast_signed();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        // Clients can remove and rename files meanwhile.
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let Ok(found) = entry.metadata() else { continue };
            if found.is_dir() {
                directories.push(entry.path());
            } else if found.is_file() && OWNERS.contains(&found.uid()) {
                let _fails_if_delegated =
                    File::options().write(true).custom_flags(flags).open(entry.path());
            }
        }
    }
}
