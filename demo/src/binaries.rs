//! Finds the programs of a cluster, and provides the guest that its VMs boot.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use bellwether_builtin_guest::{BUILT_GUEST, EMBEDDED_GUEST};

/// Overrides where the programs are looked for.
pub const BIN_DIR_ENV: &str = "BELLWETHER_BIN_DIR";
/// Overrides the embedded guest.
pub const GUEST_ENV: &str = "BELLWETHER_TEST_GUEST";

/// The programs of one build.
#[derive(Clone, Debug)]
pub struct Binaries {
    pub controller: PathBuf,
    /// `None` for a cluster without agents.
    pub node: Option<NodePrograms>,
    pub bell: PathBuf,
    /// The demo program. It also runs as the reaper, the process that cleans up if the harness dies.
    pub demo: PathBuf,
    /// The guest kernel. The path is in the build directory until [`Binaries::unpack_guest`] is called.
    pub guest: PathBuf,
}

/// The programs that run VMs.
#[derive(Clone, Debug)]
pub struct NodePrograms {
    pub agent: PathBuf,
    pub vmm: PathBuf,
}

impl NodePrograms {
    fn find(directories: &[PathBuf]) -> Result<Self> {
        Ok(Self {
            agent: find_program("bellwether-agent", directories)?,
            vmm: find_program("bellwether-vmm", directories)?,
        })
    }
}

impl Binaries {
    /// Finds the programs that a cluster needs.
    pub fn find(agents: bool) -> Result<Self> {
        let directories = directories()?;
        let program = |name: &str| find_program(name, &directories);
        Ok(Self {
            controller: program("bellwether-controller")?,
            node: if agents { Some(NodePrograms::find(&directories)?) } else { None },
            bell: program("bell")?,
            demo: program("bellwether-demo")?,
            guest: match std::env::var_os(GUEST_ENV) {
                Some(path) => std::path::absolute(path).context(GUEST_ENV)?,
                None => BUILT_GUEST.into(),
            },
        })
    }

    /// Replaces the controller, agent, VMM and `bell` with those of another release.
    pub fn of_release(self, directory: &Path) -> Result<Self> {
        let directories = [directory.to_owned()];
        let program = |name| find_program(name, &directories);
        Ok(Self {
            controller: program("bellwether-controller")?,
            node: Some(NodePrograms::find(&directories)?),
            bell: program("bell")?,
            ..self
        })
    }

    /// The agent and the VMM. Fails for a cluster without agents.
    pub fn node(&self) -> Result<&NodePrograms> {
        self.node.as_ref().context("the cluster was started without agents")
    }

    /// Writes the embedded guest into a directory and uses that file, unless the guest is overridden.
    pub fn unpack_guest(&mut self, directory: &Path) -> Result<()> {
        if self.guest == Path::new(BUILT_GUEST) {
            self.guest = directory.join("bellwether-guest");
            std::fs::write(&self.guest, EMBEDDED_GUEST)
                .with_context(|| format!("write {}", self.guest.display()))?;
        }
        Ok(())
    }
}

/// Where programs are looked for, in order.
fn directories() -> Result<Vec<PathBuf>> {
    if let Some(directory) = std::env::var_os(BIN_DIR_ENV) {
        return Ok(vec![std::path::absolute(directory).context(BIN_DIR_ENV)?]);
    }
    let own = std::env::current_exe().context("find the running program")?;
    let beside = own.parent().context("the running program has no parent directory")?;
    // A test is in `PROFILE/build/PACKAGE/HASH/out`. Search only `PROFILE`, so that it never runs an installed release.
    if let [out, _, _, build, profile, ..] = Vec::from_iter(beside.ancestors())[..]
        && out.ends_with("out")
        && build.ends_with("build")
    {
        return Ok(vec![profile.to_owned()]);
    }
    let mut directories = vec![beside.to_owned()];
    let path = std::env::var_os("PATH").unwrap_or_default();
    for directory in std::env::split_paths(&path) {
        if directory.is_absolute() {
            directories.push(directory);
        }
    }
    Ok(directories)
}

fn find_program(name: &str, directories: &[PathBuf]) -> Result<PathBuf> {
    let mut searched = Vec::new();
    for directory in directories {
        let path = directory.join(name);
        if path.is_file() {
            return Ok(path);
        }
        searched.push(directory.to_string_lossy());
    }
    bail!(
        "cannot find `{name}` in {}; install it, or in a checkout run \
         `cargo build --workspace --bins`",
        searched.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_directory_with_the_program_wins() {
        let places = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let directories = places.each_ref().map(|place| place.path().to_owned());
        for directory in &directories[1..] {
            std::fs::write(directory.join("bell"), "").unwrap();
        }
        assert_eq!(find_program("bell", &directories).unwrap(), directories[1].join("bell"));
        let missing = find_program("bellwether-vmm", &directories).unwrap_err().to_string();
        assert!(missing.contains("cannot find `bellwether-vmm`"), "{missing}");
    }

    #[test]
    fn the_embedded_guest_is_unpacked_unless_it_is_overridden() {
        let directory = tempfile::tempdir().unwrap();
        let unpacked = |guest: &str| {
            let [controller, bell, demo] = Default::default();
            let mut binaries = Binaries { controller, node: None, bell, demo, guest: guest.into() };
            binaries.unpack_guest(directory.path()).unwrap();
            binaries.guest
        };
        assert_eq!(unpacked("/boot/other"), Path::new("/boot/other"));
        let guest = unpacked(BUILT_GUEST);
        assert!(guest.starts_with(directory.path()));
        assert!(std::fs::read(guest).unwrap().starts_with(b"\x7fELF"));
    }
}
