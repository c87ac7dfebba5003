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
    ];
    for file in files {
        println!("cargo::rerun-if-changed=proto/{file}");
    }
    let descriptors = protox::compile(files, ["proto"])?;
    let secrets = ["RepositorySecrets", "MemorySealed", "MirrorJob", "ReceiveJob"]
        .map(|name| format!(".bellwether.v1.{name}"));
    tonic_prost_build::configure().btree_map(".").skip_debug(secrets).compile_fds(descriptors)?;
    Ok(())
}
