//! Running other programs.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};

/// Selecting this package too gives dependencies the features that they have in the whole workspace.
pub const SAME_FEATURES: &str = "--package=bellwether-test-features";

/// The workspace's directory.
pub fn root() -> PathBuf {
    let own = Path::new(env!("CARGO_MANIFEST_DIR"));
    own.parent().unwrap_or(own).to_owned()
}

/// A command for the same cargo that runs this program.
pub fn cargo(arguments: &[&str]) -> Command {
    let program = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    cargo_tool(Path::new(&program), arguments)
}

/// A command for cargo, or for a tool that runs cargo.
pub fn cargo_tool(program: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).current_dir(root());
    // Do not pass on the variables that cargo has set for xtask's own package. Some build scripts, such as ring's, read
    // them. Those crates would be rebuilt at each switch between `cargo xtask …` and `cargo build`.
    let own = std::env::vars_os().map(|(name, _)| name).filter(|name| is_about_this_package(name));
    own.for_each(|name| {
        command.env_remove(name);
    });
    command
}

fn is_about_this_package(variable: &OsStr) -> bool {
    let name = variable.to_string_lossy();
    ["CARGO_MANIFEST_", "CARGO_PKG_"].iter().any(|prefix| name.starts_with(prefix))
}

/// A cargo command in the test guest's own workspace.
pub fn guest_cargo(arguments: &[&str]) -> Command {
    let mut command = cargo(arguments);
    command.current_dir(root().join("demo/guest"));
    // The harness expects the guest at a fixed path, which a shared target directory would change.
    command.env_remove("CARGO_TARGET_DIR");
    command
}

/// The directory into which cargo builds the programs.
pub fn target_dir(debug: bool) -> PathBuf {
    let profile = if debug { Profile::Dev } else { Profile::Release };
    profile.directory()
}

/// The cargo profile with which programs are built.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Profile {
    Release,
    Dev,
    /// Compiles faster than a release build and runs faster than a debug build. It has assertions and failpoints.
    Lab,
}

impl Profile {
    pub fn parse(name: &str) -> Option<Self> {
        [Self::Release, Self::Dev, Self::Lab].into_iter().find(|it| it.name() == name)
    }

    pub const fn name(self) -> &'static str {
        match self {
            Self::Release => "release",
            Self::Dev => "dev",
            Self::Lab => "lab",
        }
    }

    /// The directory into which cargo builds the programs of this profile.
    pub fn directory(self) -> PathBuf {
        let target =
            std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), Into::into);
        target.join(if self == Self::Dev { "debug" } else { self.name() })
    }
}

/// Builds these programs. It always selects the whole workspace, so that dependencies get the same features for any
/// choice of programs. They are then compiled only once for each profile.
pub fn build_programs(profile: Profile, programs: &[&str]) -> Result<()> {
    let mut build = cargo(&["build", "--locked", "--workspace", "--profile", profile.name()]);
    if profile == Profile::Release {
        build.args(["--exclude", "bellwether-test-features"]);
    }
    run(build.args(programs.iter().flat_map(|name| ["--bin", name])))
}

/// Prints a command and runs it. Fails unless it succeeds.
pub fn run(command: &mut Command) -> Result<()> {
    let line = describe(command);
    eprintln!("$ {line}");
    let status = command.status().with_context(|| format!("start `{line}`"))?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => bail!("`{line}` exited with {code}"),
        None => bail!("`{line}` was killed"),
    }
}

/// The output of a program that has to succeed.
pub fn output(command: &mut Command) -> Result<String> {
    let line = describe(command);
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.with_context(|| format!("start `{line}`"))?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        bail!("`{line}` failed")
    }
}

fn describe(command: &Command) -> String {
    let program = Path::new(command.get_program());
    let name = program.file_name().unwrap_or(command.get_program()).to_string_lossy();
    let words = command.get_args().map(|word| word.to_string_lossy());
    std::iter::once(name).chain(words).collect::<Vec<_>>().join(" ")
}

/// Whether a program is in PATH.
pub fn is_installed(program: &str) -> bool {
    find(program).is_some()
}

/// Finds a program in PATH or in cargo's `bin` directory.
pub fn find(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let cargo_bin = std::env::var_os("CARGO_HOME").map(|home| PathBuf::from(home).join("bin"));
    let places = std::env::split_paths(&path).chain(cargo_bin);
    places.map(|directory| directory.join(program)).find(|file| file.is_file())
}

/// The options that were given, as arguments for another program.
pub fn forwarded(flags: &[(&str, bool)], options: &[(&str, &Option<String>)]) -> Vec<String> {
    let flags = flags.iter().filter(|(_, is_set)| *is_set).map(|(name, _)| format!("--{name}"));
    let options =
        options.iter().filter_map(|(name, value)| Some(format!("--{name}={}", value.as_ref()?)));
    flags.chain(options).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_given_options_are_forwarded() {
        let options = [("sizes", &Some("1,2".into())), ("moves", &None)];
        assert_eq!(
            forwarded(&[("json", true), ("quick", false)], &options),
            ["--json", "--sizes=1,2"]
        );
    }

    #[test]
    fn child_cargo_does_not_inherit_package_variables() {
        // Cargo sets the package's variables for this test, as it does for `cargo xtask`.
        assert!(std::env::var_os("CARGO_PKG_NAME").is_some());
        let removed = |command: &Command, name: &str| {
            command.get_envs().any(|(key, value)| key == name && value.is_none())
        };
        let command = cargo(&["build"]);
        assert!(removed(&command, "CARGO_PKG_NAME") && removed(&command, "CARGO_MANIFEST_DIR"));
        assert!(!removed(&command, "CARGO_HOME") && !removed(&command, "CARGO_TARGET_DIR"));
    }

    #[test]
    fn a_failing_program_is_named() {
        let failed = run(&mut Command::new("false")).unwrap_err().to_string();
        assert!(failed.contains("`false` exited with 1"), "{failed}");
    }
}
