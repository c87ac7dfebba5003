//! Compiles the .proto files with protox, so that no protoc is needed.

use std::collections::BTreeSet;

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
        "task.proto",
        "source_vm.proto",
        "transfer.proto",
        "diagnostics.proto",
        "managed_ceph.proto",
        "definition.proto",
        "encryption.proto",
        "incident.proto",
        "lun.proto",
    ];
    for file in files {
        println!("cargo::rerun-if-changed=proto/{file}");
    }
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_source_info(true).include_imports(true).open_files(files)?;
    // Write the descriptors as protox encodes them, because only that form keeps the custom options.
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    let bare = compiler.include_source_info(false).encode_file_descriptor_set();
    std::fs::write(out.join("bare-descriptors.bin"), bare)?;
    compiler.include_source_info(true);
    let secrets = [
        "InstallIdentityRequest",
        "RepositorySecrets",
        "EditRepositoryRequest",
        "MemorySealed",
        "MirrorJob",
        "ReceiveJob",
        "CephConfig",
        "CephCommand",
        "CephOutput",
        "DiskKey",
        "MigrationTarget",
        "CreateRecoveryKeyRequest",
    ]
    .map(|name| format!(".bellwether.v1.{name}"));
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names();
    let builder = tonic_prost_build::configure().btree_map(".").skip_debug(secrets);
    let (builder, descriptors) =
        (builder.codec_path("crate::rpc::Codec"), compiler.file_descriptor_set());
    let methods = descriptors.file.iter().flat_map(|it| &it.service).flat_map(|it| &it.method);
    let messages = BTreeSet::from_iter(methods.flat_map(|it| [it.input_type(), it.output_type()]));
    let names = Vec::from_iter(messages.iter().filter_map(|it| it.rsplit('.').next())).join(", ");
    builder.compile_fds_with_config(descriptors, config)?;
    let generated = out.join("bellwether.v1.rs");
    let code = share_calls(&std::fs::read_to_string(&generated)?)
        .ok_or("tonic's code has changed; adapt `share_calls`")?;
    std::fs::write(generated, format!("{code}\ncrate::rpc::wire!({names});\n"))?;
    Ok(())
}

/// Rewrites the generated clients and servers so that each unary or server-streaming RPC calls the shared code in
/// `src/rpc.rs`.
fn share_calls(code: &str) -> Option<String> {
    const ARM_START: &str = "\" => {\n                    #[allow(non_camel_case_types)]";
    const ARM_END: &str = "\n                }\n";
    let mut parts = code.split(ARM_START);
    let mut shared = parts.next()?.to_owned();
    for part in parts {
        let (arm, rest) = part.split_once(ARM_END)?;
        let kind = ["unary", "server_streaming"]
            .into_iter()
            .find(|it| arm.contains(&format!("grpc.{it}(")));
        let Some(kind) = kind else {
            shared.extend([ARM_START, part]);
            continue;
        };
        let method = arm.split_once("<T as ")?.1.split_once('(')?.0;
        shared.push_str(&format!(
            "\" => crate::rpc::{kind}(crate::rpc::server!(self), Arc::clone(&self.inner), req, \
             |inner, request| <T as {method}(inner, request)),\n{rest}"
        ));
    }
    let call = "self.inner.unary(req, path, codec)";
    let is_known = shared.contains("crate::rpc::unary(") && shared.contains(call);
    is_known.then(|| shared.replace(call, "crate::rpc::call(&mut self.inner, req, path, codec)"))
}
