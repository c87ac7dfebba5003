//! Prepares the descriptors and the generated code that the tests include.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

type Result = std::result::Result<(), Box<dyn std::error::Error>>;

fn main() -> Result {
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    write_replicated_descriptors(&out)?;
    unpack_public_items(&out)?;
    generate_terraform_client()
}

/// The programs do not embed the descriptors of the replicated data.
fn write_replicated_descriptors(out: &Path) -> Result {
    let directory = "../../controller/encoding/proto";
    println!("cargo::rerun-if-changed={directory}");
    let mut compiler = protox::Compiler::new([directory])?;
    compiler.include_imports(true).open_files(["consensus.proto", "state.proto"])?;
    Ok(fs::write(out.join("replicated.bin"), compiler.encode_file_descriptor_set())?)
}

fn unpack_public_items(out: &Path) -> Result {
    let packed = "6b261094/public_items.rs.xz";
    println!("cargo::rerun-if-changed={packed}");
    let output = Command::new("xz")
        .args(["-dc", packed])
        .output()
        .map_err(|error| format!("run xz: {error}"))?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into());
    }
    Ok(fs::write(out.join("public_items.rs"), output.stdout)?)
}

fn generate_terraform_client() -> Result {
    println!("cargo::rerun-if-changed=../../terraform/plugin.proto");
    println!("cargo::rerun-if-changed=../../terraform/shutdown.proto");
    let descriptors = protox::compile(["plugin.proto", "shutdown.proto"], ["../../terraform"])?;
    Ok(tonic_prost_build::configure().build_server(false).compile_fds(descriptors)?)
}
