//! A cluster's directory, and the process that removes the cluster if the harness dies.
//!
//! The reaper is `bellwether-demo --reap DIR`. It blocks on a pipe from the harness. The kernel closes that pipe when
//! the harness ends, even after a crash.

use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::process::{kill_all_of, remove_root};

/// The path prefix of a cluster's directory; eight hexadecimal digits follow. The VMMs' sockets lie below that
/// directory, and socket paths have a length limit. So the prefix is short, and TMPDIR is not used.
const ROOT_PREFIX: &str = "/tmp/bw-";
/// The message that tells the reaper that there is nothing to remove.
const DISMISSED: &[u8] = b"dismissed";

/// Creates the directory of a new cluster.
pub fn create_root() -> Result<PathBuf> {
    let (random, ..) = uuid::Uuid::new_v4().as_fields();
    let root = PathBuf::from(format!("{ROOT_PREFIX}{random:08x}"));
    std::fs::create_dir(&root).with_context(|| format!("create {}", root.display()))?;
    Ok(root)
}

/// The harness's handle to the reaper process.
#[derive(Debug)]
pub struct Reaper {
    child: Child,
}

impl Reaper {
    pub fn start(demo: &Path, root: &Path) -> Result<Self> {
        let child = Command::new(demo)
            .arg("--reap")
            .arg(root)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            // Use a separate process group, so that a signal to the harness's group, such as ^C, spares the reaper.
            .process_group(0)
            .spawn()
            .with_context(|| format!("start {}", demo.display()))?;
        Ok(Self { child })
    }

    /// Ends the reaper, and leaves the cluster as it is.
    pub fn dismiss(&mut self) {
        if let Some(mut stdin) = self.child.stdin.take() {
            let _ = stdin.write_all(DISMISSED);
        }
        let _ = self.child.wait();
    }
}

/// Waits for the harness to exit, then removes the cluster, unless the harness has dismissed the reaper.
pub fn reap(root: &Path) -> Result<()> {
    let mut message = Vec::new();
    std::io::stdin().read_to_end(&mut message).context("wait for the harness")?;
    if message == DISMISSED { Ok(()) } else { remove_cluster(root) }
}

/// Kills a cluster's processes and removes its files. Users type `root` by hand, so it is refused unless it is named
/// like a cluster's directory.
pub fn remove_cluster(root: &Path) -> Result<()> {
    // Strip any trailing slash, which would make the checks below follow a symbolic link.
    let root: PathBuf = root.components().collect();
    let shown = root.display();
    let digits = root.to_str().and_then(|path| path.strip_prefix(ROOT_PREFIX));
    ensure!(
        digits.is_some_and(|it| it.len() == 8 && it.bytes().all(|byte| byte.is_ascii_hexdigit())),
        "{shown} is not the directory of a demo cluster; give the path that the demo printed, \
         such as {ROOT_PREFIX}1a2b3c4d"
    );
    let found = root.symlink_metadata();
    let found = found.with_context(|| format!("there is no demo cluster in {shown}"))?;
    ensure!(found.is_dir(), "there is no demo cluster in {shown}: it is not a directory");
    kill_all_of(&root);
    remove_root(&root);
    ensure!(!root.exists(), "cannot remove {shown}; run this as the user who started the demo");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remove_cluster_deletes_the_directory_and_fails_if_repeated() {
        let root = create_root().unwrap();
        std::fs::write(root.join("file"), "").unwrap();
        remove_cluster(&root.join("")).unwrap();
        assert!(!root.exists());
        let again = remove_cluster(&root).unwrap_err().to_string();
        assert!(again.contains("there is no demo cluster"), "{again}");
    }

    #[test]
    fn remove_cluster_refuses_directories_that_are_not_a_demo_cluster() {
        let (other, root) = (tempfile::tempdir().unwrap(), create_root().unwrap());
        let (inner, link) = (root.join("n1"), create_root().unwrap());
        std::fs::create_dir(&inner).unwrap();
        std::fs::remove_dir(&link).unwrap();
        std::os::unix::fs::symlink(other.path(), &link).unwrap();
        for path in [other.path(), &inner, &link.join("")] {
            assert!(remove_cluster(path).is_err() && path.exists(), "{}", path.display());
        }
        std::fs::remove_file(link).unwrap();
        remove_cluster(&root).unwrap();
    }
}
