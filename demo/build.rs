//! Builds the emulated KVM, which the library embeds: `cargo install` installs only programs.

use std::env;
use std::error::Error;
use std::path::PathBuf;
use std::process::Command;

fn main() -> Result<(), Box<dyn Error>> {
    for source in ["kvm/Cargo.toml", "kvm/src", "../Cargo.toml", "../Cargo.lock"] {
        println!("cargo::rerun-if-changed={source}");
    }
    println!("cargo::rerun-if-env-changed=CLIPPY_ARGS");
    let target = env::var("TARGET")?;
    // The outer cargo keeps its own build directory locked.
    let output = PathBuf::from(env::var("OUT_DIR")?).join("kvm");
    if env::var_os("CLIPPY_ARGS").is_some() {
        // Clippy links nothing, so it only needs a file to include.
        let empty = output.with_extension("empty");
        std::fs::write(&empty, "")?;
        println!("cargo::rustc-env=BELLWETHER_BUILT_EMULATION={}", empty.display());
        return Ok(());
    }
    // Unlike the guest, it has dependencies, so it inherits the environment, with any settings for a registry.
    let mut build = Command::new(env::var("CARGO")?);
    build
        .args(["build", "--locked", "--package=bellwether-emulated-kvm", "--profile=emulation"])
        .args(["--target", &target])
        .envs([("CARGO_TARGET_DIR", &output), ("CARGO_BUILD_BUILD_DIR", &output)])
        .env_remove("RUSTC_WORKSPACE_WRAPPER");
    // The outer cargo has fetched those, and may be offline. It need not have the index of the whole workspace, though.
    let mut status = build.env("CARGO_NET_OFFLINE", "true").status()?;
    if !status.success() && env::var_os("CARGO_NET_OFFLINE").is_none() {
        status = build.env_remove("CARGO_NET_OFFLINE").status()?;
    }
    if !status.success() {
        return Err(format!("cannot build the emulated KVM: {status}").into());
    }
    let library = output.join(target).join("emulation/libbellwether_emulated_kvm.so");
    println!("cargo::rustc-env=BELLWETHER_BUILT_EMULATION={}", library.display());
    Ok(())
}
