//! `bell disk keys` and `bell disk export-key`.

use std::path::Path;

use bellwether_member::write_atomic;
use bellwether_proto::v1;
use bellwether_schema::to_json;
use serde_json::json;

use crate::client::{Cluster, Encryption};
use crate::commands::access::require_version;
use crate::commands::cluster::member_failure;
use crate::commands::{Session, check_path};
use crate::exit::{Exit, Failure, Subject};
use crate::output::{Table, escape};

/// A leader of an earlier release would ignore a request to encrypt, and create a plain disk.
pub async fn require_encryption(cluster: &Cluster, is_wanted: bool) -> Result<(), Failure> {
    require_version(cluster, 3, "encrypted disks and given recovery keys", is_wanted).await
}

pub async fn check(session: &Session<'_>) -> Result<(), Failure> {
    let call =
        async |mut client: Encryption| client.check_disk_keys(v1::CheckDiskKeysRequest {}).await;
    let report = session.cluster()?.query("check the disk keys", &Subject::Cluster, call).await?;
    let mut table = Table::new(&["KEY", "PATH"]);
    for file in &report.files {
        table.row(vec![file.state.clone(), file.path.clone()]);
    }
    session.output.table(&to_json(&report), &table, "no encrypted disks found")?;
    for file in report.files.iter().filter(|it| !it.problem.is_empty()) {
        session.output.warning(&format!("{}: {}", file.path, file.problem));
    }
    report.problems.iter().for_each(|problem| session.output.warning(problem));
    if report.problems.is_empty() && report.files.iter().all(|it| it.state == "current") {
        return Ok(());
    }
    Err(Failure::new(Exit::Refused, "the recovery key is not known to open every encrypted disk")
        .remedy("a rotation takes a moment; keep the former recovery key, fix any warnings, and check again"))
}

pub async fn export(session: &Session<'_>, disk: String, to: &Path) -> Result<(), Failure> {
    check_path("--to", to)?;
    if to.symlink_metadata().is_ok() {
        let message = format!("{} already exists", to.display());
        return Err(Failure::new(Exit::Conflict, message).remedy("choose another file name"));
    }
    let what = format!("export the key of disk {disk}");
    let request = v1::ExportDiskKeyRequest { disk };
    let call = async |mut client: Encryption| client.export_disk_key(request.clone()).await;
    let exported = session.cluster()?.query(&what, &Subject::Cluster, call).await?;
    write_atomic(to, exported.key.as_bytes(), 0o600).map_err(|error| member_failure(&error))?;
    let path = to.display().to_string();
    session
        .output
        .result(&json!({ "path": path }), || escape(&format!("The key was saved to {path}.")))?;
    session.output.note(
        "Other programs read the holes in the disk's file as random data instead of zeros. For an exact image, give \
         them a copy from `bellwether-controller disk copy`.",
    );
    Ok(())
}
