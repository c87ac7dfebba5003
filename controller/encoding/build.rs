//! Compiles the .proto files with protox, so that no protoc is needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let descriptors = protox::compile(["consensus.proto", "state.proto"], ["proto"])?;
    let secrets = [
        ".bellwether.replicated.Secrets",
        ".bellwether.replicated.SiteKey",
        ".bellwether.replicated.AuthSecret",
        ".bellwether.replicated.ServerSecret",
        ".bellwether.replicated.StoredRequest",
    ];
    tonic_prost_build::configure().btree_map(".").skip_debug(secrets).compile_fds(descriptors)?;
    Ok(())
}
