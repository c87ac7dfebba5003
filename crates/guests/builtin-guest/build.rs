//! Builds the guest kernel, which the library embeds. It is a separate workspace, because it needs its own profile.

use std::env;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;

const WORKSPACE: &str = "../../../demo/guest";

/// Everything there that affects the kernel. The directory as a whole is not watched, because it may contain a
/// `target` directory.
const SOURCES: [&str; 7] =
    ["Cargo.toml", "Cargo.lock", "build.rs", "link.ld", "src", "logic/Cargo.toml", "logic/src"];
/// The environment variables that the inner cargo inherits: the toolchain's location, and the outer job server.
const INHERITED: [&str; 9] = [
    "PATH",
    "HOME",
    "TMPDIR",
    "LD_LIBRARY_PATH",
    "CARGO_HOME",
    "CARGO_MAKEFLAGS",
    "RUSTC",
    "RUSTUP_HOME",
    "RUSTUP_TOOLCHAIN",
];
/// Environment variables that override cargo's configuration files. The flags and wrappers in those files are meant for
/// host programs, not for the guest.
const OVERRIDES: [(&str, &str); 5] = [
    ("CARGO_ENCODED_RUSTFLAGS", ""),
    ("RUSTC_WRAPPER", ""),
    ("RUSTC_WORKSPACE_WRAPPER", ""),
    ("CARGO_PROFILE_RELEASE_DEBUG", "false"),
    ("CARGO_PROFILE_RELEASE_STRIP", "debuginfo"),
];

fn main() -> Result<(), Box<dyn Error>> {
    for source in SOURCES {
        println!("cargo::rerun-if-changed={WORKSPACE}/{source}");
    }
    let (target, output) = (env::var("TARGET")?, path_in("OUT_DIR")?.join("guest"));
    build(&path_in("CARGO_MANIFEST_DIR")?.join(WORKSPACE), &target, &output)?;
    let guest = output.join(target).join("release/bellwether-guest");
    println!("cargo::rustc-env=BELLWETHER_BUILT_GUEST={}", guest.display());
    Ok(())
}

fn build(workspace: &Path, target: &str, output: &Path) -> Result<(), Box<dyn Error>> {
    let inherited = INHERITED.iter().filter_map(|name| Some((name, env::var_os(name)?)));
    let status = Command::new(path_in("CARGO")?)
        .current_dir(workspace)
        .env_clear()
        .envs(inherited)
        .envs(OVERRIDES)
        // Give the inner cargo a separate build directory, because the outer cargo keeps the usual one locked.
        .envs([("CARGO_TARGET_DIR", output), ("CARGO_BUILD_BUILD_DIR", output)])
        .args(["build", "--release", "--locked", "--offline", "--bin", "bellwether-guest"])
        .args(["--target", target])
        .status()?;
    if status.success() {
        Ok(())
    } else {
        Err(format!("cannot build the guest in {}: {status}", workspace.display()).into())
    }
}

fn path_in(variable: &str) -> Result<PathBuf, Box<dyn Error>> {
    match env::var_os(variable) {
        Some(path) => Ok(path.into()),
        None => Err(format!("cargo did not set {variable}").into()),
    }
}
