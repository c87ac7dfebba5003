//! Landlock (`landlock(7)`): a second barrier around the file system, and the only one around TCP ports.
//!
//! It does not apply to descriptors that the jailer opened.

use std::ffi::{c_long, c_void};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::Path;
use std::ptr;

use crate::{Profile, swtpm};

/// The first version that restricts truncation (Linux 6.2).
const ABI_TRUNCATE: u32 = 3;
/// The first version that restricts TCP (Linux 6.7).
pub const ABI_TCP: u32 = 4;
/// The first version that restricts signals and abstract Unix sockets (Linux 6.12).
const ABI_SCOPES: u32 = 6;

const CREATE_RULESET_VERSION: c_long = 1;
const RULE_PATH_BENEATH: c_long = 1;
const RULE_NET_PORT: c_long = 2;
const ACCESS_FS_EXECUTE: u64 = 1 << 0;
const ACCESS_FS_WRITE_FILE: u64 = 1 << 1;
const ACCESS_FS_READ_FILE: u64 = 1 << 2;
const ACCESS_FS_READ_DIR: u64 = 1 << 3;
const ACCESS_FS_MAKE_REG: u64 = 1 << 8;
const ACCESS_FS_TRUNCATE: u64 = 1 << 14;
const ACCESS_NET_BIND_TCP: u64 = 1 << 0;
const ACCESS_NET_CONNECT_TCP: u64 = 1 << 1;
const SCOPE_ABSTRACT_UNIX_SOCKET: u64 = 1 << 0;
const SCOPE_SIGNAL: u64 = 1 << 1;
const NO_FLAGS: c_long = 0;
/// A process whose TCP connections are limited to one port may also connect to the DNS port, because a resolver retries
/// over TCP when an answer is too long for UDP.
const DNS_PORT: u16 = 53;

#[repr(C)]
struct RulesetAttr {
    handled_access_fs: u64,
    handled_access_net: u64,
    scoped: u64,
}

#[repr(C, packed)]
struct PathBeneathAttr {
    allowed_access: u64,
    parent_fd: RawFd,
}

#[repr(C)]
struct NetPortAttr {
    allowed_access: u64,
    port: u64,
}

/// Restricts the calling thread. Returns the kernel's version of Landlock, or `None` if it has none.
pub fn restrict(profile: Profile) -> io::Result<Option<u32>> {
    let Some(abi) = abi() else { return Ok(None) };
    let ruleset = create_ruleset(abi, profile)?;
    if profile == Profile::Swtpm {
        allow_swtpm(&ruleset)?;
        let truncate = if abi >= ABI_TRUNCATE { ACCESS_FS_TRUNCATE } else { 0 };
        let access = ACCESS_FS_READ_FILE | ACCESS_FS_WRITE_FILE | ACCESS_FS_MAKE_REG | truncate;
        allow_path(&ruleset, Path::new(swtpm::STATE_DIRECTORY), access)?;
    }
    if profile.has_network() {
        allow_path(&ruleset, Path::new("/"), ACCESS_FS_READ_FILE | ACCESS_FS_READ_DIR)?;
    }
    if let Some(port) = profile.port()
        && abi >= ABI_TCP
    {
        for port in [port, DNS_PORT].map(u64::from) {
            let rule = NetPortAttr { allowed_access: ACCESS_NET_CONNECT_TCP, port };
            add_rule(&ruleset, RULE_NET_PORT, &rule)?;
        }
    }
    if profile == Profile::Converter {
        allow_path(&ruleset, Path::new("/"), ACCESS_FS_EXECUTE)?;
    }
    enforce(&ruleset)?;
    Ok(Some(abi))
}

/// The Landlock rules for an swtpm process that runs outside the jail. They forbid writing to any file. `None` if the
/// kernel has no Landlock.
pub fn swtpm_ruleset() -> io::Result<Option<OwnedFd>> {
    let ruleset = abi().map(|abi| create_ruleset(abi, Profile::Swtpm)).transpose()?;
    ruleset.iter().try_for_each(allow_swtpm)?;
    Ok(ruleset)
}

/// Restricts the calling thread with one system call.
pub fn enforce(ruleset: &OwnedFd) -> io::Result<()> {
    let fd = c_long::from(ruleset.as_raw_fd());
    // SAFETY: the call takes only numbers.
    check(unsafe { libc::syscall(libc::SYS_landlock_restrict_self, fd, NO_FLAGS) }).map(drop)
}

fn allow_swtpm(ruleset: &OwnedFd) -> io::Result<()> {
    let access = ACCESS_FS_READ_FILE | ACCESS_FS_EXECUTE;
    Profile::Swtpm.programs().iter().try_for_each(|path| allow_path(ruleset, path, access))
}

fn allow_path(ruleset: &OwnedFd, path: &Path, allowed_access: u64) -> io::Result<()> {
    let parent = File::open(path)?;
    let rule = PathBeneathAttr { allowed_access, parent_fd: parent.as_raw_fd() };
    add_rule(ruleset, RULE_PATH_BENEATH, &rule)
}

fn abi() -> Option<u32> {
    let (call, nothing) = (libc::SYS_landlock_create_ruleset, ptr::null::<c_void>());
    // SAFETY: with this flag the kernel reads no memory and returns a number.
    u32::try_from(unsafe { libc::syscall(call, nothing, 0usize, CREATE_RULESET_VERSION) }).ok()
}

/// Creates a rule set that denies everything that this Landlock version can deny. The exception is an access right that
/// the profile needs, but that no rule can allow selectively. Such a right stays unrestricted.
fn create_ruleset(abi: u32, profile: Profile) -> io::Result<OwnedFd> {
    let (open_files, open_network) = match profile {
        // `qemu-img` reopens files that lie outside the jail's root. No rule for a path can allow those files, so these
        // file rights stay unrestricted.
        Profile::Converter => (ACCESS_FS_READ_FILE | ACCESS_FS_WRITE_FILE | ACCESS_FS_TRUNCATE, 0),
        Profile::Downloader => (0, ACCESS_NET_CONNECT_TCP),
        Profile::Vmm | Profile::Mover { .. } | Profile::Swtpm => (0, 0),
    };
    let file_rights = match abi {
        ..=1 => 13,
        2 => 14,
        3 | 4 => 15,
        5.. => 16,
    };
    let since = |first: u32, rights: u64| if abi >= first { rights } else { 0 };
    let attr = RulesetAttr {
        handled_access_fs: ((1u64 << file_rights) - 1) & !open_files,
        handled_access_net: since(ABI_TCP, ACCESS_NET_BIND_TCP | ACCESS_NET_CONNECT_TCP)
            & !open_network,
        scoped: since(ABI_SCOPES, SCOPE_ABSTRACT_UNIX_SOCKET | SCOPE_SIGNAL),
    };
    let (call, size) = (libc::SYS_landlock_create_ruleset, size_of::<RulesetAttr>());
    // SAFETY: the kernel reads `size` bytes of `attr`. An older kernel accepts fields that it does not know, because
    // they are zero.
    let fd = check(unsafe { libc::syscall(call, &raw const attr, size, NO_FLAGS) })?;
    // SAFETY: the call returned a new descriptor, which nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as RawFd) })
}

fn add_rule<Attr>(ruleset: &OwnedFd, kind: c_long, rule: &Attr) -> io::Result<()> {
    let (fd, rule) = (c_long::from(ruleset.as_raw_fd()), ptr::from_ref(rule));
    // SAFETY: the kernel only reads through the pointer, and `rule` outlives the call.
    check(unsafe { libc::syscall(libc::SYS_landlock_add_rule, fd, kind, rule, NO_FLAGS) }).map(drop)
}

fn check(result: c_long) -> io::Result<c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}
