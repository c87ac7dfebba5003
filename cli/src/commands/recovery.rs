//! `bell cluster recovery-key`, `backup`, `restore` and `confirm-access`.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use bellwether_member::{MemberConfig, MemberRole, write_atomic};
use bellwether_proto::v1;
use bellwether_types::text::{Escaped, shell_word};
use serde_json::json;

use super::access::read_secret;
use super::cluster::{host_name, member_failure};
use super::setup::require_program;
use super::{Session, check_path};
use crate::args::{ClusterRecoveryCommand, ClusterRestoreArgs};
use crate::client::{Cluster, ConfigurationBackups};
use crate::commands::disk::keys::require_encryption;
use crate::exit::{Exit, Failure, Subject};

pub const KEY_ADVICE: &str = "Keep the recovery key outside the cluster. It is shown only once, and \
    `bell cluster restore` needs it if all controllers are lost.";

pub async fn run(session: &Session<'_>, command: ClusterRecoveryCommand) -> Result<(), Failure> {
    match command {
        ClusterRecoveryCommand::RecoveryKey { replace, from_file: Some(file) } => {
            let cluster = session.cluster()?;
            let key = read_secret(session, "recovery key", Some(&file))?;
            require_encryption(&cluster, true).await?;
            set_key(&cluster, v1::CreateRecoveryKeyRequest { replace, key }).await?;
            session.output.result(&json!({ "from_file": file }), || {
                "The cluster now uses that recovery key.".into()
            })
        }
        ClusterRecoveryCommand::RecoveryKey { replace, from_file: None } => {
            let key = create_key(&session.cluster()?, replace).await?;
            session.output.result(&json!({ "recovery_key": key }), || key.clone())?;
            session.output.note(KEY_ADVICE);
            Ok(())
        }
        ClusterRecoveryCommand::Backup { to } => back_up(session, to.as_deref()).await,
        ClusterRecoveryCommand::Restore(args) => restore(session, args),
        ClusterRecoveryCommand::ConfirmAccess { user, token, directory, certificate, all } => {
            let request = v1::ConfirmAccessRequest {
                users: user,
                tokens: token,
                directories: directory,
                certificates: certificate,
                all,
            };
            confirm_access(session, request).await
        }
    }
}

async fn confirm_access(
    session: &Session<'_>,
    request: v1::ConfirmAccessRequest,
) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    let v1::SuspendedAccess { users, tokens, directories, certificates } = if request
        == v1::ConfirmAccessRequest::default()
    {
        let call = async |mut client: ConfigurationBackups| {
            client.list_suspended_access(v1::ListSuspendedAccessRequest {}).await
        };
        cluster.query("list the suspended access", &Subject::Cluster, call).await?
    } else {
        let call =
            async |mut client: ConfigurationBackups| client.confirm_access(request.clone()).await;
        cluster.change("confirm the access", &Subject::Cluster, call).await?
    };
    let mut lines = Vec::new();
    for (kind, names) in [
        ("users", &users),
        ("tokens", &tokens),
        ("directories", &directories),
        ("certificates", &certificates),
    ] {
        if !names.is_empty() {
            lines.push(format!("Suspended {kind}: {}", Escaped(names.join(", "))));
        }
    }
    if lines.is_empty() {
        lines.push("Nothing is suspended.".to_owned());
    }
    let suspended = json!({
        "users": users, "tokens": tokens, "directories": directories, "certificates": certificates,
    });
    session.output.result(&suspended, || lines.join("\n"))
}

pub async fn create_key(cluster: &Cluster, replace: bool) -> Result<String, Failure> {
    set_key(cluster, v1::CreateRecoveryKeyRequest { replace, key: String::new() }).await
}

async fn set_key(
    cluster: &Cluster,
    request: v1::CreateRecoveryKeyRequest,
) -> Result<String, Failure> {
    let call =
        async |mut client: ConfigurationBackups| client.create_recovery_key(request.clone()).await;
    Ok(cluster.change("create a recovery key", &Subject::Cluster, call).await?.key)
}

async fn back_up(session: &Session<'_>, to: Option<&Path>) -> Result<(), Failure> {
    if let Some(path) = to {
        check_path("--to", path)?;
        if path.symlink_metadata().is_ok() {
            let message = format!("{} already exists", path.display());
            return Err(Failure::new(Exit::Conflict, message).remedy("choose another file name"));
        }
    }
    let request = v1::BackUpConfigurationRequest { to_storage: to.is_none() };
    let call = async |mut client: ConfigurationBackups| {
        let mut parts = client.back_up_configuration(request).await?.into_inner();
        let mut whole = v1::ConfigurationBackupPart::default();
        while let Some(part) = parts.message().await? {
            whole.data.extend(part.data);
            whole.path = part.path;
        }
        Ok(tonic::Response::new(whole))
    };
    let cluster = session.cluster()?;
    let mut backup = cluster.query("back up the configuration", &Subject::Cluster, call).await?;
    if let Some(path) = to {
        write_atomic(path, &backup.data, 0o600).map_err(|error| member_failure(&error))?;
        backup.path = path.display().to_string();
    }
    let text = || format!("The configuration was saved to {}.", Escaped(&backup.path));
    session.output.result(&json!({ "path": backup.path }), text)
}

/// Restores by running `bellwether-controller`, because only that program can read the database.
fn restore(session: &Session<'_>, args: ClusterRestoreArgs) -> Result<(), Failure> {
    let program = require_program("bellwether-controller", MemberRole::Controller)?;
    check_path("--data-dir", &args.data_dir)?;
    let name = args.name.map_or_else(host_name, Ok)?;
    let key = read_secret(session, "recovery key", args.key_file.as_deref())?;
    let mut command = Command::new(&program);
    command.arg("restore").arg("--data-dir").arg(&args.data_dir).arg(format!("--name={name}"));
    command.arg(format!("--address={}", args.address));
    for (port, number) in
        [("api", args.api_port), ("raft", args.raft_port), ("join", args.join_port)]
    {
        command.arg(format!("--{port}-port={number}"));
    }
    if args.yes {
        command.arg("--yes");
    }
    if session.output.is_json() {
        command.arg("--json");
    }
    command.arg("--").arg(&args.backup).env("BELLWETHER_RECOVERY_KEY", key);
    // A host that replaces a lost one may have no context.
    if let Ok(all) = session.contexts().and_then(|file| file.load())
        && let Ok((_, context)) = all.choose(session.global.context.as_deref())
    {
        command.env("BELLWETHER_CONTEXT_IDENTITY", &context.identity);
    }
    let ran =
        command.stdin(Stdio::inherit()).stderr(Stdio::inherit()).output().map_err(|error| {
            Failure::new(Exit::Refused, format!("cannot run {}: {error}", program.display()))
        })?;
    if !ran.status.success() {
        return Err(Failure::new(Exit::Refused, "the cluster was not restored"));
    }
    session.output.bytes(&ran.stdout)?;
    let member = MemberConfig::load(&args.data_dir).map_err(|error| member_failure(&error))?;
    session.output.note(&context_advice(&args.data_dir, member.api_addr()));
    Ok(())
}

fn context_advice(data_dir: &Path, endpoint: SocketAddr) -> String {
    format!(
        "\nIf `bell` does not know this address yet, run:\n  \
         bell context add restored --endpoint {endpoint} --identity DIR --use\n\
         If your identity is lost or suspended, create one first:\n  \
         bellwether-controller admin-identity --data-dir {} --to DIR",
        shell_word(data_dir)
    )
}
