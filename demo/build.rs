//! Builds the emulated KVM, which the library embeds: `cargo install` installs only programs.

use std::env;
use std::error::Error;
use std::path::PathBuf;
use std::process::Command;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=kvm/Cargo.toml");
    println!("cargo::rerun-if-changed=kvm/src");
    let target = env::var("TARGET")?;
    // The outer cargo keeps its own build directory locked.
    let output = PathBuf::from(env::var("OUT_DIR")?).join("kvm");
    // Unlike the guest, it has dependencies, so it inherits the environment, with any settings for a registry.
    let status = Command::new(env::var("CARGO")?)
        .args(["build", "--locked", "--package=bellwether-emulated-kvm", "--profile=emulation"])
        .args(["--target", &target])
        .envs([("CARGO_TARGET_DIR", &output), ("CARGO_BUILD_BUILD_DIR", &output)])
        .env_remove("RUSTC_WORKSPACE_WRAPPER")
        .status()?;
    if !status.success() {
        return Err(format!("cannot build the emulated KVM: {status}").into());
    }
    let library = output.join(target).join("emulation/libbellwether_emulated_kvm.so");
    println!("cargo::rustc-env=BELLWETHER_BUILT_EMULATION={}", library.display());
    Ok(())
}
