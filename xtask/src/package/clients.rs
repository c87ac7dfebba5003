//! The archives of the clients that are unpacked on an administrator's machine.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use super::{Release, Source, Tree};
use crate::command::{root, run};

pub const PROVIDER: &str = "terraform-provider-bellwether";
const VERSION: &str = env!("CARGO_PKG_VERSION");

pub(super) fn pack(release: &Release) -> Result<Vec<PathBuf>> {
    let mirror = release.place.join("tree").join(PROVIDER);
    let at = format!("/bellwether.local/bellwether/bellwether/{VERSION}/linux_amd64/{PROVIDER}");
    release.place_file(&Tree::new(mirror.clone())?, Source::Program(PROVIDER), &at)?;
    let archive = |name: &str, parent: &Path, top: &str| {
        let (path, mut tar) =
            (release.place.join(format!("{name}-{VERSION}.tar.gz")), Command::new("tar"));
        tar.args([
            "--sort=name",
            "--owner=0",
            "--group=0",
            "--mode=go=rX",
            "--exclude=__pycache__",
        ]);
        tar.arg(format!("--mtime=@{}", release.epoch)).arg("-czf").arg(&path).arg(top);
        run(tar.current_dir(parent)).map(|()| path)
    };
    Ok(vec![
        archive(PROVIDER, &mirror, "bellwether.local")?,
        archive("bellwether-ansible", &root(), "ansible_collections")?,
        archive("bellwether-powershell", &root().join("powershell"), "Bellwether")?,
    ])
}
