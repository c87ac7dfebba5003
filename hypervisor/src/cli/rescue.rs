//! `rescue-disk`: copies a disk file that only a running VMM still holds open.
//!
//! `cp /proc/PID/fd/N` opens the file again, which NFS refuses once another host has deleted it. This reads
//! through the VMM's own open file instead (pidfd_getfd(2)).

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use bellwether_statefile::AlignedBuf;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use crate::devices::block::is_zero;

const CHUNK_BYTES: usize = 1 << 20;

#[derive(clap::Args, Debug)]
pub struct RescueArgs {
    /// The process id of the VMM.
    #[arg(long, value_parser = clap::value_parser!(i32).range(1..))]
    pid: i32,
    /// The disk's file descriptor in that process.
    #[arg(long, value_parser = clap::value_parser!(i32).range(0..))]
    fd: i32,
    /// The destination file. An existing file is replaced once the copy is complete.
    #[arg(long, value_name = "PATH")]
    to: PathBuf,
}

pub fn run(RescueArgs { pid, fd, to }: RescueArgs) -> Result<ExitCode> {
    let process = Pid::from_raw(pid).context("--pid must be 1 or higher")?;
    let source = pidfd_open(process, PidfdFlags::empty())
        .and_then(|process| pidfd_getfd(process, fd, PidfdGetfdFlags::empty()))
        .with_context(|| {
            format!("take descriptor {fd} of process {pid}; run this as root on its host")
        })?;
    let to = std::path::absolute(to)?;
    let mut partial = to.clone().into_os_string();
    partial.push(format!(".rescuing-{}", std::process::id()));
    let copied = copy(&File::from(source), Path::new(&partial), &to);
    if copied.is_err() {
        let _never_created = fs::remove_file(&partial);
    }
    copied.with_context(|| format!("copy the disk to {}", to.display())).map(|()| ExitCode::SUCCESS)
}

/// Copies `source` to `partial`, and renames that to `to`. The source may be open for direct I/O, so the buffer is
/// aligned. Its file offset is shared with the VMM, so each read gives its own offset.
fn copy(source: &File, partial: &Path, to: &Path) -> Result<()> {
    let found = source.metadata()?;
    ensure!(found.is_file(), "that descriptor is not a disk file");
    let target = File::create_new(partial)?;
    target.set_permissions(found.permissions())?;
    target.set_len(found.len())?;
    let mut buffer = AlignedBuf::new(CHUNK_BYTES);
    for offset in (0..found.len()).step_by(CHUNK_BYTES) {
        let chunk =
            &mut buffer.as_mut_slice()[..(found.len() - offset).min(CHUNK_BYTES as u64) as usize];
        source.read_exact_at(chunk, offset)?;
        if !is_zero(chunk) {
            target.write_all_at(chunk, offset)?;
        }
    }
    bellwether_broker::fs::sync_all(&target)?;
    fs::rename(partial, to)?;
    Ok(bellwether_broker::fs::sync_parent(to)?)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn rescued_file_replaces_the_one_at_its_path() {
        let directory = tempfile::tempdir().unwrap();
        let to = directory.path().join("disk.raw");
        let content = [vec![0; CHUNK_BYTES], vec![7; 512]].concat();
        fs::write(&to, &content).unwrap();
        let open = File::open(&to).unwrap();
        fs::remove_file(&to).unwrap();
        fs::write(&to, "another file").unwrap();
        let pid = rustix::process::getpid().as_raw_nonzero().get();
        let code = run(RescueArgs { pid, fd: open.as_raw_fd(), to: to.clone() }).unwrap();
        assert_eq!(code, ExitCode::SUCCESS);
        assert!(fs::read(&to).unwrap() == content);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
