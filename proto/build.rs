//! Compiles the .proto files with protox, so that no protoc is needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "vm.proto",
        "vmm.proto",
        "agent.proto",
        "node.proto",
        "admin.proto",
        "raft.proto",
        "join.proto",
        "storage.proto",
        "network.proto",
        "machine.proto",
        "guest.proto",
        "host.proto",
        "backup.proto",
        "mover.proto",
        "capture.proto",
        "dr.proto",
        "replica.proto",
        "site_link.proto",
        "api.proto",
        "access.proto",
        "audit.proto",
        "monitor.proto",
        "usage.proto",
        "ceph.proto",
        "availability.proto",
        "maintain.proto",
        "disk_move.proto",
        "peer.proto",
        "identity.proto",
        "cluster_recovery.proto",
        "shutdown.proto",
        "screen.proto",
        "viewer.proto",
    ];
    for file in files {
        println!("cargo::rerun-if-changed=proto/{file}");
    }
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_source_info(true).include_imports(true).open_files(files)?;
    // Only the encoded form keeps custom options.
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    let secrets =
        ["InstallIdentityRequest", "RepositorySecrets", "MemorySealed", "MirrorJob", "ReceiveJob"]
            .map(|name| format!(".bellwether.v1.{name}"));
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names();
    let builder = tonic_prost_build::configure().btree_map(".").skip_debug(secrets);
    builder.compile_fds_with_config(compiler.file_descriptor_set(), config)?;
    Ok(())
}
