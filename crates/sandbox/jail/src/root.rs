//! New namespaces, and a root directory without the host's files.

use std::fs::{self, File};
use std::path::{Component, Path, PathBuf};
use std::{env, io};

use rustix::fs::Mode;
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_change,
    mount_remount, unmount,
};
use rustix::process::{chdir, pivot_root, umask};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use crate::{JailError, Profile, during, swtpm};

/// The mount point at which the new root is assembled. Every host has this directory, and the mount hides nothing that
/// is needed to build the jail.
const STAGE: &str = "/proc";

const INERT: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV).union(MountFlags::NOEXEC);
const READ_ONLY: MountFlags = INERT.union(MountFlags::BIND).union(MountFlags::RDONLY);

/// The resolver's files, the CA certificates of the common distributions, and the targets of their symbolic links.
const NETWORK_FILES: [&str; 12] = [
    "/etc/hosts",
    "/etc/resolv.conf",
    "/etc/gai.conf",
    "/etc/ssl/certs",
    "/etc/ssl/cert.pem",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ca-certificates/extracted",
    "/etc/pki/tls/certs",
    "/etc/pki/ca-trust/extracted",
    "/usr/share/ca-certificates",
    "/usr/local/share/ca-certificates",
    "/var/lib/ca-certificates",
];

/// Moves the calling thread into new namespaces with a read-only root.
pub fn isolate(profile: Profile) -> Result<(), JailError> {
    let has_network = profile.has_network();
    let mut namespaces = UnshareFlags::NEWNS | UnshareFlags::NEWIPC | UnshareFlags::NEWUTS;
    namespaces.set(UnshareFlags::NEWNET, !has_network);
    // SAFETY: the flags do not include FILES, so all threads keep seeing the same descriptors.
    unsafe { unshare_unsafe(namespaces) }.map_err(during("create namespaces"))?;

    // Without this, the mounts below would propagate to the host.
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
        .map_err(during("make the mounts private"))?;
    mount("jail", STAGE, "tmpfs", INERT, c"mode=755,size=64k").map_err(during("mount a tmpfs"))?;
    let mask = umask(Mode::WGRP | Mode::WOTH);
    let filled = fill(profile);
    umask(mask);
    filled?;
    pivot().map_err(during("change the root directory"))
}

fn fill(profile: Profile) -> Result<(), JailError> {
    if profile.has_network() {
        add_network_files().map_err(during("bind the resolver's files and the CA certificates"))?;
    }
    let executable = READ_ONLY.difference(MountFlags::NOEXEC);
    let bound = profile.programs().iter().try_for_each(|path| bind(path, executable));
    bound.map_err(during("bind programs and their libraries"))?;
    match profile {
        Profile::Swtpm => add_swtpm_state().map_err(during("mount the directory of swtpm")),
        Profile::Converter => add_process_files().map_err(during("mount /proc and /dev/null")),
        Profile::Vmm | Profile::Mover { .. } | Profile::Downloader => Ok(()),
    }
}

fn add_swtpm_state() -> io::Result<()> {
    let state = staged(Path::new(swtpm::STATE_DIRECTORY));
    fs::create_dir(&state)?;
    Ok(mount("state", &state, "tmpfs", INERT, c"mode=777,size=2m,nr_inodes=16")?)
}

/// Mounts a `/proc` that shows only the processes of the jail's PID namespace, and none of the kernel's files.
fn add_process_files() -> io::Result<()> {
    bind(Path::new("/dev/null"), READ_ONLY.difference(MountFlags::NODEV))?;
    let processes = staged(Path::new("/proc"));
    fs::create_dir(&processes)?;
    Ok(mount("proc", &processes, "proc", INERT | MountFlags::RDONLY, c"subset=pid")?)
}

/// Switches to the new root. The old root ends up on top of the new one, and is then detached (`pivot_root(2)`, NOTES).
fn pivot() -> rustix::io::Result<()> {
    chdir(STAGE)?;
    pivot_root(".", ".")?;
    unmount(".", UnmountFlags::DETACH)?;
    chdir("/")?;
    mount_remount("/", READ_ONLY, "")
}

fn add_network_files() -> io::Result<()> {
    // Write our own `nsswitch.conf`, because the host's may name modules that cannot be loaded in the jail.
    fs::create_dir(staged(Path::new("/etc")))?;
    fs::write(staged(Path::new("/etc/nsswitch.conf")), "hosts: files dns\n")?;

    let mut paths = NETWORK_FILES.map(PathBuf::from).to_vec();
    paths.extend(env::var_os("SSL_CERT_FILE").map(PathBuf::from));
    paths.extend(env::var_os("SSL_CERT_DIR").iter().flat_map(env::split_paths));
    paths.retain(|path| path.is_absolute() && path.exists());
    paths.retain(|path| path.components().all(|part| part != Component::ParentDir));
    // Skip paths below another one, because binding a directory includes its contents.
    paths.sort();
    paths.dedup_by(|later, earlier| later.starts_with(earlier));
    paths.iter().try_for_each(|path| bind(path, READ_ONLY))
}

fn bind(source: &Path, flags: MountFlags) -> io::Result<()> {
    let target = staged(source);
    if source.is_dir() {
        fs::create_dir_all(&target)?;
    } else {
        target.parent().map_or(Ok(()), fs::create_dir_all)?;
        File::create(&target)?;
    }
    mount_bind(source, &target)?;
    Ok(mount_remount(&target, flags, "")?)
}

fn staged(path: &Path) -> PathBuf {
    Path::new(STAGE).join(path.strip_prefix("/").unwrap_or(path))
}
