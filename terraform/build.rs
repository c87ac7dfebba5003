//! Compiles the plugin protocol.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=plugin.proto");
    println!("cargo::rerun-if-changed=shutdown.proto");
    let descriptors = protox::compile(["plugin.proto", "shutdown.proto"], ["."])?;
    Ok(tonic_prost_build::configure().build_client(false).compile_fds(descriptors)?)
}
