//! Writes the Protocol Buffers descriptors of the replicated data for the tests, because the programs do not embed
//! them.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let directory = "../../controller/encoding/proto";
    println!("cargo::rerun-if-changed={directory}");
    let mut compiler = protox::Compiler::new([directory])?;
    compiler.include_imports(true).open_files(["consensus.proto", "state.proto"])?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    Ok(std::fs::write(out.join("replicated.bin"), compiler.encode_file_descriptor_set())?)
}
