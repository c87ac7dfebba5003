//! Checks whether the file system under a path has locks that can decide which host runs a VM.
//!
//! | file system | locks hold among | class |
//! |---|---|---|
//! | ext4, xfs, btrfs, tmpfs, ... | all processes of this kernel, the only one that can mount it | local |
//! | NFSv4, mounted hard, with its locks at the server | all clients | NFSv4 |
//! | NFSv4 with soft, nolock, local_lock, nocto; NFSv3 and older | | refused |
//! | CephFS, by the kernel or ceph-fuse | all clients | CephFS |
//! | CephFS with osd_request_timeout or ino32, or without recover_session=clean | | refused |
//! | other FUSE, CIFS, 9p, cluster file systems | not verified | unproven: use leases |

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use bellwether_broker::fs::mount::{CEPH_FUSE, find_mount, mount_of, mount_table};

/// The locking guarantees of a storage.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StorageClass {
    /// A file system that only this host can reach. Its locks apply to all processes of this host.
    Local,
    /// The server enforces locks among all its clients, and revokes those of a lost one.
    NfsV4,
    /// The metadata servers enforce locks among all clients. Evicting a client frees its locks.
    CephFs,
    /// Locks may not be visible to other hosts, so VMs on this storage must use the arbiter `lease`.
    Unproven { fs_type: String },
}

/// Why a mount is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MountProblem {
    #[error("it is mounted with NFS version {version}; mount it with vers=4.1 or later")]
    OldNfs { version: String },
    #[error("it is mounted with {option:?}, {why}; mount it without that option")]
    BadOption { option: String, why: &'static str },
    #[error("it is mounted without {option:?}, {why}; mount it with that option")]
    MissingOption { option: &'static str, why: &'static str },
    #[error(
        "the nfs module recovers lost locks (nfs.recover_lost_locks=1), so a VMM could write after \
         another has taken over; set it to 0"
    )]
    RecoversLostLocks,
    #[error("its mount is not in /proc/self/mountinfo")]
    NotFound,
    #[error(
        "the file system has the magic number {magic:#x}, but mountinfo lists it as {fs_type:?}"
    )]
    Contradiction { magic: u64, fs_type: String },
}

/// A path cannot be used for claims.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    #[error("storage {} cannot be used for VM locking: {problem}", path.display())]
    Refused { path: PathBuf, problem: MountProblem },
    #[error("storage {}: {operation} failed: {source}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
}

/// `NFS_SUPER_MAGIC` of statfs(2).
pub(crate) const NFS_MAGIC: u64 = 0x6969;
/// File systems that only one kernel can mount.
const LOCAL: [&str; 9] =
    ["ext2", "ext3", "ext4", "xfs", "btrfs", "f2fs", "bcachefs", "tmpfs", "zfs"];

/// Classifies the mount under `path`. Refuses a mount whose locks appear to work but do not guarantee a single
/// writer.
pub fn check_mount(path: &Path) -> Result<StorageClass, MountError> {
    let io_error =
        |operation| move |source| MountError::Io { operation, path: path.to_owned(), source };
    let refused = |problem| MountError::Refused { path: path.to_owned(), problem };
    let directory = File::open(path).map_err(io_error("opening"))?;
    let statfs =
        rustix::fs::fstatfs(&directory).map_err(|errno| io_error("statfs")(errno.into()))?;
    let id = mount_of(&directory).map_err(io_error("looking up the mount"))?;
    let table = mount_table().map_err(io_error("reading the mount table"))?;
    let class = classify(&table, id, statfs.f_type as u64).map_err(refused)?;
    if class == StorageClass::NfsV4 && recovers_lost_locks() {
        return Err(refused(MountProblem::RecoversLostLocks));
    }
    Ok(class)
}

fn recovers_lost_locks() -> bool {
    let parameter = std::fs::read_to_string("/sys/module/nfs/parameters/recover_lost_locks");
    parameter.is_ok_and(|text| text.trim() == "Y" || text.trim() == "1")
}

/// Classifies the mount with the ID `mount`. `mountinfo` is the text of `/proc/self/mountinfo` (proc_pid_mountinfo(5)),
/// and `magic` is the file system's magic number.
pub fn classify(mountinfo: &str, mount: u64, magic: u64) -> Result<StorageClass, MountProblem> {
    let (fs_type, options) = find_mount(mountinfo, mount).ok_or(MountProblem::NotFound)?;
    let nfs = fs_type == "nfs" || fs_type == "nfs4";
    if nfs != (magic == NFS_MAGIC) {
        return Err(MountProblem::Contradiction { magic, fs_type: fs_type.to_owned() });
    }
    if nfs {
        return check_nfs(fs_type, &options).map(|()| StorageClass::NfsV4);
    }
    match fs_type {
        "ceph" => return check_ceph(&options).map(|()| StorageClass::CephFs),
        // The settings of ceph-fuse are in ceph.conf, and cannot be checked in the mount table.
        CEPH_FUSE => return Ok(StorageClass::CephFs),
        _ => {}
    }
    if LOCAL.contains(&fs_type) {
        return Ok(StorageClass::Local);
    }
    Ok(StorageClass::Unproven { fs_type: fs_type.to_owned() })
}

fn check_nfs(fs_type: &str, options: &[&str]) -> Result<(), MountProblem> {
    let value =
        |key: &str| options.iter().find_map(|option| option.strip_prefix(key)?.strip_prefix('='));
    let version = value("vers").or(value("nfsvers")).unwrap_or(fs_type);
    let minor = version.strip_prefix("4.").and_then(|minor| minor.parse::<u32>().ok());
    if minor.is_none_or(|minor| minor == 0) {
        return Err(MountProblem::OldNfs { version: version.to_owned() });
    }
    for option in options {
        let why = match *option {
            "soft" | "softerr" | "softreval" => "so writes are lost when the server is slow",
            "nolock" => "so other hosts do not see its locks",
            "nocto" => "so this host may read stale data after a takeover",
            local if local.starts_with("local_lock=") && local != "local_lock=none" => {
                "so other hosts do not see its locks"
            }
            _ => continue,
        };
        return Err(MountProblem::BadOption { option: (*option).to_owned(), why });
    }
    Ok(())
}

fn check_ceph(options: &[&str]) -> Result<(), MountProblem> {
    for option in options {
        let why = match option.split('=').next() {
            Some("osd_request_timeout") => "so writes fail when Ceph is slow",
            Some("ino32") => "so different files can have the same inode number",
            _ => continue,
        };
        return Err(MountProblem::BadOption { option: (*option).to_owned(), why });
    }
    // With this option, the mount works again after an eviction. Descriptors from before the eviction stay invalid, so
    // an old writer cannot write again.
    let option = "recover_session=clean";
    if !options.contains(&option) {
        let why = "so this host cannot use it again after an eviction";
        return Err(MountProblem::MissingOption { option, why });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bellwether_broker::fs::mount::mount_point;

    use super::*;

    const EXT4_MAGIC: u64 = 0xef53;
    const NFS4: &str = "rw,vers=4.2,rsize=1048576,wsize=1048576,namlen=255,hard,proto=tcp,\
                        timeo=600,retrans=2,sec=sys,clientaddr=10.0.0.2,local_lock=none,addr=10.0.0.1";

    fn table(fs_type: &str, options: &str) -> String {
        format!(
            "22 1 0:20 / /proc rw,nosuid shared:5 - proc proc rw\n\
             36 1 254:0 / / rw,relatime shared:1 master:2 - ext4 /dev/vda rw,errors=remount-ro\n\
             361 36 0:52 / /srv/with\\040space rw,relatime - {fs_type} server:/export {options}\n"
        )
    }

    fn nfs(fs_type: &str, options: &str) -> Result<StorageClass, MountProblem> {
        classify(&table(fs_type, options), 361, NFS_MAGIC)
    }

    #[test]
    fn acceptable_mounts_are_classified() {
        assert_eq!(classify(&table("nfs4", NFS4), 36, EXT4_MAGIC), Ok(StorageClass::Local));
        assert_eq!(nfs("nfs4", NFS4), Ok(StorageClass::NfsV4));
        let fuse = classify(&table("fuse.sshfs", "rw,user_id=0"), 361, 0x6573_5546).unwrap();
        assert_eq!(fuse, StorageClass::Unproven { fs_type: "fuse.sshfs".into() });
        assert_eq!(mount_point(&table("nfs4", NFS4), 361), Some("/srv/with\\040space"));
    }

    #[test]
    fn old_versions_of_nfs_are_refused() {
        for old in ["3", "4.0"] {
            let options = NFS4.replace("vers=4.2", &format!("vers={old}"));
            let problem = nfs("nfs", &options).unwrap_err();
            assert_eq!(problem, MountProblem::OldNfs { version: old.into() });
            assert!(problem.to_string().contains("mount it with vers=4.1"));
        }
    }

    #[test]
    fn unsafe_nfs_options_are_refused() {
        for (from, to) in [
            ("hard", "soft"),
            ("hard", "softerr"),
            ("local_lock=none", "local_lock=all"),
            ("local_lock=none", "local_lock=posix"),
            ("hard", "hard,nolock"),
            ("hard", "hard,nocto"),
        ] {
            let problem = nfs("nfs4", &NFS4.replace(from, to)).unwrap_err();
            assert!(matches!(problem, MountProblem::BadOption { .. }), "{to}: {problem}");
        }
    }

    #[test]
    fn cephfs_must_recover_from_an_eviction_and_never_time_out() {
        let good = "rw,name=bellwether,secret=<hidden>,acl,recover_session=clean";
        let kernel = |options: &str| classify(&table("ceph", options), 361, 0x00c3_6400);
        assert_eq!(kernel(good), Ok(StorageClass::CephFs));
        for bad in ["osd_request_timeout=30", "ino32"] {
            let problem = kernel(&format!("{good},{bad}")).unwrap_err();
            assert!(matches!(problem, MountProblem::BadOption { .. }), "{bad}: {problem}");
        }
        let problem = kernel("rw,name=bellwether,acl").unwrap_err().to_string();
        assert!(problem.contains("without \"recover_session=clean\""), "{problem}");
        let fuse = classify(&table("fuse.ceph-fuse", "rw,user_id=0"), 361, 0x6573_5546);
        assert_eq!(fuse, Ok(StorageClass::CephFs));
    }

    #[test]
    fn missing_or_inconsistent_mount_entries_are_refused() {
        assert_eq!(classify(&table("nfs4", NFS4), 99, NFS_MAGIC), Err(MountProblem::NotFound));
        assert_eq!(classify("361 garbage", 361, NFS_MAGIC), Err(MountProblem::NotFound));
        assert_eq!(classify("", 361, NFS_MAGIC), Err(MountProblem::NotFound));
        let contradiction = classify(&table("ext4", "rw"), 361, NFS_MAGIC);
        assert!(matches!(contradiction, Err(MountProblem::Contradiction { .. })));
    }

    #[test]
    fn check_mount_accepts_an_existing_directory_and_fails_for_a_missing_one() {
        let directory = tempfile::tempdir().unwrap();
        assert!(check_mount(directory.path()).is_ok());
        assert!(matches!(
            check_mount(Path::new("/does/not/exist")),
            Err(MountError::Io { operation: "opening", .. })
        ));
    }
}
