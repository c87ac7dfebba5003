//! `bell demo`: finds the installed programs and replaces this process with `bellwether-demo`.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{Access, access};

use super::Session;
use crate::args::DemoArgs;
use crate::exit::{Exit, Failure};

const DEMO: &str = "bellwether-demo";
/// The programs that the demo needs besides `bell`, each with its Debian package. A program's name is also the name of
/// its cargo package.
const PROGRAMS: [(&str, &str); 4] = [
    (DEMO, "bellwether-agent"),
    ("bellwether-agent", "bellwether-agent"),
    ("bellwether-vmm", "bellwether-agent"),
    ("bellwether-controller", "bellwether-controller"),
];

pub fn run(session: &Session<'_>, args: &DemoArgs) -> Result<(), Failure> {
    let directories = directories();
    let demo = find_demo(&directories)?;
    let mut command = Command::new(&demo);
    if session.output.is_json() {
        command.arg("--json");
    }
    if args.keep {
        command.arg("--keep");
    }
    if args.dr {
        command.arg("--dr");
    }
    if args.emulate {
        command.arg("--emulate");
    }
    if let Some(root) = &args.stop {
        command.arg("--stop").arg(root);
    }
    // Let the demo find the programs in this `bell`'s directory, even if the demo itself is installed elsewhere.
    if let Ok(path) = std::env::join_paths(&directories) {
        command.env("PATH", path);
    }
    let error = command.exec();
    Err(Failure::new(Exit::Refused, format!("cannot run {}: {error}", demo.display())))
}

/// The directory of this program, then those of PATH.
fn directories() -> Vec<PathBuf> {
    let own = std::env::current_exe().ok();
    let beside = own.as_deref().and_then(Path::parent).map(Path::to_owned);
    let path = std::env::var_os("PATH").unwrap_or_default();
    beside.into_iter().chain(std::env::split_paths(&path)).filter(|it| it.is_absolute()).collect()
}

/// The path of the demo, if all of its programs are installed.
fn find_demo(directories: &[PathBuf]) -> Result<PathBuf, Failure> {
    let find = |name: &str| {
        let mut candidates = directories.iter().map(|directory| directory.join(name));
        candidates.find(|path| path.is_file() && access(path, Access::EXEC_OK).is_ok())
    };
    let (missing, mut packages): (Vec<&str>, Vec<&str>) =
        PROGRAMS.into_iter().filter(|(name, _)| find(name).is_none()).unzip();
    packages.dedup();
    if missing.is_empty()
        && let Some(demo) = find(DEMO)
    {
        return Ok(demo);
    }
    let names = missing.join(", ");
    Err(Failure::new(Exit::Refused, format!("cannot find {names} beside `bell` or in PATH"))
        .remedy(format!(
            "install {} from the Debian packages, or run `cargo install --git URL --locked {}` \
                 with the URL of Bellwether's repository",
            packages.join(" and "),
            missing.join(" ")
        )))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn install(directory: &Path, name: &str, mode: u32) {
        fs::write(directory.join(name), "").unwrap();
        fs::set_permissions(directory.join(name), Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn missing_programs_are_named_with_their_packages() {
        let places = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let directories = places.each_ref().map(|place| place.path().to_owned());
        let [beside, in_path] = &directories;
        install(in_path, DEMO, 0o755);
        install(beside, "bellwether-vmm", 0o644);
        let failure = find_demo(&directories).unwrap_err();
        let missing = "bellwether-agent, bellwether-vmm, bellwether-controller";
        assert_eq!(failure.message, format!("cannot find {missing} beside `bell` or in PATH"));
        let remedy = failure.remedy.unwrap();
        assert!(remedy.contains("install bellwether-agent and bellwether-controller "), "{remedy}");

        missing.split(", ").for_each(|name| install(beside, name, 0o755));
        assert_eq!(find_demo(&directories), Ok(in_path.join(DEMO)));
        install(beside, DEMO, 0o755);
        assert_eq!(find_demo(&directories), Ok(beside.join(DEMO)));
    }
}
