//! `bell cluster join-token` without `--role`.

use std::net::IpAddr;
use std::time::Duration;

use bellwether_claim::{StorageClass, check_mount};
use bellwether_member::{HostToken, storage_owner};
use bellwether_proto::v1;
use serde_json::json;

use super::ticket::CONTROLLERS_WANTED;
use crate::commands::Session;
use crate::commands::cluster::{cluster_status, create_token};
use crate::commands::context::auto_refresh;
use crate::exit::{Exit, Failure};
use crate::output::{Output, coarse, now_ms};

/// From this cluster version on, one token serves both roles of a host.
const ONE_TOKEN_VERSION: u32 = 3;

pub async fn host_token(session: &Session<'_>, ttl: Duration) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    let status = cluster_status(&cluster).await?;
    let id = status.cluster_id.parse().map_err(|_| {
        Failure::new(Exit::Refused, format!("the cluster reported the ID `{}`", status.cluster_id))
    })?;
    let created = if status.cluster_version >= ONE_TOKEN_VERSION {
        create_token(&cluster, "host", ttl).await?
    } else {
        session.output.warning(
            "Until all controllers are upgraded, this token can admit a controller even after a \
             host has joined with it as a node only. For such a host, use --role agent.",
        );
        let controller_token = create_token(&cluster, "controller", ttl).await?.token;
        v1::CreateJoinTokenReply { controller_token, ..create_token(&cluster, "agent", ttl).await? }
    };
    // A leader of release 0.2 returns only the parts.
    let token = created.host_token.parse().unwrap_or(HostToken {
        cluster: id,
        ceph: None,
        has_default_on_lun: false,
        controllers: status.controllers.len(),
        storage: status.storage.clone().into(),
        agent_token: created.token,
        controller_token: created.controller_token,
    });
    auto_refresh(session, Some(&status)).await;
    let text = token.to_text();
    let json = json!({ "token": text, "role": "host", "expires_at_ms": created.expires_at_ms });
    session.output.result(&json, || text.clone())?;
    let disk = if token.ceph.is_some() { " --ceph-disk DEVICE" } else { "" };
    let left = coarse(created.expires_at_ms.saturating_sub(now_ms()));
    let roles = if token.controllers < CONTROLLERS_WANTED {
        "a node and a controller"
    } else {
        "a node (with --controller, also as a controller)"
    };
    session.output.note(&format!(
        "The token admits one host as {roles}, and is valid for {left}.\n\
         On the new host, run as root:\n  bell join TOKEN{disk}"
    ));
    warn_of_obstacles(session.output, &token, &status);
    Ok(())
}

fn warn_of_obstacles(output: &Output, token: &HostToken, status: &v1::ClusterStatus) {
    if is_local_storage(token) {
        output.warning(&format!(
            "The storage {} is on a local file system, and a host that does not see it cannot join. \
             Mount shared storage on every host, run `bell storage move default --to DIR`, and \
             create a new token.",
            status.storage
        ));
    }
    let mut members = status.controllers.iter().filter_map(|it| it.member.as_ref());
    let is_loopback = |address: &str| address.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    if let Some(member) = members.find(|member| is_loopback(&member.address)) {
        output.warning(&format!(
            "The controller {} has the loopback address {}, which other hosts cannot reach. \
             Change it as `bell node set-address --help` says, and create a new token.",
            member.name, member.address
        ));
    }
}

/// Whether the cluster's storage is a local file system of this machine. It first checks that the directory belongs to
/// this cluster, because on another machine the same path may be an unrelated directory.
fn is_local_storage(token: &HostToken) -> bool {
    let path = &token.storage;
    storage_owner(path).is_ok_and(|owner| owner == Some(token.cluster))
        && check_mount(path).is_ok_and(|class| class == StorageClass::Local)
}
