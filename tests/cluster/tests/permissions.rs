//! Checks that every RPC requires a permission. Each RPC is called with each role, through a follower, over both gRPC
//! and REST.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::rest::Rest;
use bellwether_cluster_tests::{Cases, Cluster, wait_for};
use bellwether_core::access::auth::Permission;
use bellwether_pki::{ServerIdentity, client_config, connect_channel};
use bellwether_proto::v1;
use bellwether_proto::v1::pools_client::PoolsClient;
use bellwether_proto::v1::users_client::UsersClient;
use bellwether_schema::{API_PREFIX, Operation, operation, operations};
use serde_json::json;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use crate::start_in_process;

const SOON: Duration = Duration::from_secs(30);

/// The services that are not part of the public API. Their callers are identified by certificates or by sockets.
const INTERNAL: &str = "Agent Capture Guest HostBackups HostCeph HostCommands HostFiles HostGuests HostNetworks HostUsage Join MemberIdentity Nodes \
    HostManagedCeph HostLuns HostFaults MemberDiagnostics UsageFiles \
    HostRecovery HostScreens HostStandbys Peers Presence Raft SiteLink Vmm VmmStandby VmmUsage HostCheckpoints HostKeys NodeKeys VmmKeys";

/// The callers that are allowed for each RPC. `pool` stands for an administrator of one pool. The table is deliberately
/// not derived from the `.proto` files.
const EXPECTED: &[(&str, &str)] = &[
    ("nobody viewer operator admin pool", "GetLoginOptions Login BeginOidcLogin FinishOidcLogin"),
    (
        "viewer operator admin pool",
        "GetSession Logout ChangePassword BeginTotp ConfirmTotp ListRoles ListTokens CreateToken RevokeToken
        WatchCluster ListPools GetPool ListVms FindVms GetVm ListTasks GetTask WatchTask ExplainTask ListEvents
        AwaitTask CancelTask GetOverview ListProtection GetVmUsage ListNetworks ListVolumes GetVmSettings
        PlanVm DefineVm ListIncidents GetIncident GetVmHistory ListVmLoad",
    ),
    (
        "viewer operator admin",
        "ListLuns GetCeph ListCephDisks GetNodeHistory ListNodeLoad
        GetClusterStatus ListNodes GetNode WhatIf ExplainVm GetMetrics GetNodeUsage ListStorages ListRepositories
        ListBackups ListBackupPolicies GetBackupStatus ListSites ListReplications ListRecoveryPoints
        ListRecoveryTests ListRecoveryPlans ListRecoveryReports",
    ),
    (
        "operator admin pool",
        "CreateVm ProvisionVm CloneVm SetVm EditVm SetLink ResizeDisk StartVm ShutdownVm StopVm PauseVm ResumeVm
        SaveVm RestoreVm DiscardVm DeleteVm TakeCheckpoint RestoreCheckpoint DeleteCheckpoint TakeDiskCheckpoint
        RestoreDiskCheckpoint DeleteDiskCheckpoint Console GetConsoleLog CreateDisk ResizeVolume DeleteVolume
        RenameDisk RebootVm PurgeVm CheckRevert CheckDeleteVm",
    ),
    (
        "operator admin",
        "DrainNode ResumeNode UnquarantineNode ValidateCluster MigrateVm PlanMigration Upload GetUpload SetFirewall SetAddressFilter
        QuarantineVm CreateBackup CancelBackup VerifyBackups RestoreBackup StartRecoveryTest EndRecoveryTest
        RunRecoveryPlan PlanImport PlanVmImport ImportVm PlanStandby TestRestore ValidateLive
        ListWarmImports TestWarmImport PlanCutover CutOverVm HashWarmDisk",
    ),
    ("operator admin pool", "Vnc Screenshot SendKeys"),
    ("viewer operator admin", "PlanBalance"),
    ("operator admin", "SuspendFailover ResumeFailover Balance"),
    ("admin", "PlanMaintenance StartMaintenance"),
    ("admin", "SetStorageEncryption CheckDiskKeys ExportDiskKey RunBackupPolicy"),
    ("admin", "CreateRecoveryKey BackUpConfiguration ListSuspendedAccess ConfirmAccess"),
    ("admin pool", "Download ExportVm DownloadExport"),
    ("admin", "EditRepository CopyBackups ListGuestFiles GetGuestFile"),
    ("admin", "ImportUrl GetSupportBundle AddCephDisk RemoveCephDisk AddLun"),
    (
        "admin",
        "ListUsers GetUser CreateUser EditUser DeleteUser EndSessions SetRole DeleteRole ListGrants AddGrant
        RemoveGrant ListCertificates RevokeCertificate GetCa RotateCa FinishCaRotation RenewCertificate
        ListDirectories SetDirectory DeleteDirectory TestDirectory
        SetPool DeletePool AssignPool CreateJoinToken ShutDownCluster StartCluster
        SetCluster RemoveMember ConfirmNodeDown SetNode AcceptDisk
        ListAudit ExportAudit AddRepository RemoveRepository PruneBackups DeleteBackup ReadBackup SetBackupPolicy
        DeleteBackupPolicy InviteSite PairSite EditSite RemoveSite EnableReplication EditReplication
        DisableReplication DeleteRecoveryPoint Switchover Failover ConfirmOwner SetRecoveryPlan DeleteRecoveryPlan
        ListNotifications SetNotification DeleteNotification TestNotification CreateNetwork DeleteNetwork
        AddPortForward RemovePortForward AddStorage RemoveStorage MoveDefaultStorage MoveDisk",
    ),
];

/// The callers that may use each RPC.
fn expected() -> BTreeMap<&'static str, &'static str> {
    EXPECTED.iter().flat_map(|(who, rpcs)| rpcs.split_whitespace().map(|rpc| (rpc, *who))).collect()
}

#[test]
fn every_rpc_has_a_permission() -> Result<()> {
    let mut unused: BTreeSet<_> = Permission::ALL.iter().copied().collect();
    // This one guards a field, not an RPC.
    unused.remove(&Permission::VmMonitor);
    let mut expected = expected();
    for service in bellwether_schema::pool().services() {
        let is_internal = INTERNAL.split_whitespace().any(|name| name == service.name());
        for method in service.methods() {
            let path = format!("/{}/{}", service.full_name(), method.name());
            ensure!(
                operation(&path).is_none() == is_internal,
                "{path}: add `option (api)`, or name it in INTERNAL"
            );
            let Some(operation) = operation(&path) else { continue };
            ensure!(expected.remove(method.name()).is_some(), "add {path} to EXPECTED");
            let name = operation.permission.as_str();
            let permission = Permission::from_name(name);
            ensure!(
                permission.is_some() || ["public", "self"].contains(&name),
                "{path}: `{name}` is unknown"
            );
            ensure!(
                !operation.pooled || permission.is_some_and(Permission::is_pooled),
                "{path} is pooled, but `{name}` cannot be granted on a pool"
            );
            unused.retain(|other| Some(*other) != permission);
        }
    }
    ensure!(expected.is_empty(), "these are not RPCs: {:?}", expected.keys());
    ensure!(unused.is_empty(), "no RPC needs {unused:?}");
    Ok(())
}

#[tokio::test]
async fn in_process_each_role_may_call_exactly_its_rpcs() -> Result<()> {
    let cluster = start_in_process(3).await?;
    let follower = cluster.other_than(&[cluster.leader().await?])?;
    let web = Rest::new(&cluster, follower)?;
    let mut callers = vec![("nobody", None)];
    for role in ["viewer", "operator", "admin"] {
        callers.push((role, Some(cluster.token(role, role).await?)));
    }
    let admin = with_certificate(&cluster, follower)?;
    let pool = v1::Pool { name: "team".into(), ..Default::default() };
    PoolsClient::new(admin.clone()).set_pool(pool).await?;
    callers.push(("pool", Some(token(&admin, "pool", "team").await?)));

    let mut cases = Cases::new();
    for (who, token) in &callers {
        cases.run(who, try_all(&web, who, token.as_deref())).await;
    }
    cases.run("an application monitor", monitor(&web, &admin)).await;
    cases.run("forged headers", forged_headers(&cluster, &web, &admin)).await;
    cases.run("a stream of a revoked token", revoked_stream(&web, &admin)).await;
    cases.finish()?;
    cluster.finish()
}

/// A monitor's command runs as root in the guest, so `vm.edit` is not enough to set it.
async fn monitor(web: &Rest, admin: &Channel) -> Result<()> {
    let request = v1::CreateTokenRequest {
        name: "editor".into(),
        role: "operator".into(),
        ..Default::default()
    };
    let editor = UsersClient::new(admin.clone()).create_token(request).await?.into_inner().token;
    let (editor, admin) =
        (web.with_token(&editor), web.with_token(&token(admin, "monitor", "").await?));
    let spec = json!({"name": "db", "vcpus": 1, "memory_mib": 64, "kernel": "/kernel"});
    let created = admin.post("/api/v1/vms", json!({"spec": spec})).await?;
    ensure!(created.status < 300, "{}", created.text);
    let edit = Some(json!({"monitor": {"command": "true"}}));
    let refused = editor.send("PATCH", "/api/v1/vms/db/profile", edit.clone()).await?;
    ensure!(refused.status == 403 && refused.text.contains("vm.monitor"), "{}", refused.text);
    let set = admin.send("PATCH", "/api/v1/vms/db/profile", edit).await?;
    ensure!(set.json["vm"]["monitor"]["command"] == "true", "{}", set.text);
    Ok(())
}

fn with_certificate(cluster: &Cluster, node: usize) -> Result<Channel> {
    let tls = client_config(&cluster.admin_identity()?)?;
    Ok(connect_channel(cluster.nodes()[node - 1].api(), tls, ServerIdentity::AnyController))
}

async fn token(admin: &Channel, name: &str, pool: &str) -> Result<String> {
    let (name, role, pool) = (name.into(), "admin".into(), pool.into());
    let request = v1::CreateTokenRequest { name, role, pool, valid_s: 0 };
    Ok(UsersClient::new(admin.clone()).create_token(request).await?.into_inner().token)
}

/// Sends an empty request, which names nothing that exists, and returns the stream of replies.
async fn call(
    channel: &Channel,
    path: &str,
    headers: &[(&'static str, String)],
) -> Result<Result<tonic::Streaming<()>, Status>> {
    let mut request = Request::new(tokio_stream::once(()));
    for (name, value) in headers {
        request.metadata_mut().insert(*name, value.parse()?);
    }
    let mut client = Grpc::new(channel.clone());
    client.ready().await?;
    let reply = client.streaming(request, path.parse()?, ProstCodec::<(), ()>::default()).await;
    Ok(reply.map(tonic::Response::into_inner))
}

fn bearer(token: Option<&str>) -> Vec<(&'static str, String)> {
    Vec::from_iter(token.map(|token| ("authorization", format!("Bearer {token}"))))
}

/// The result of the permission check. An RPC that passes it may still fail because its request is empty.
#[derive(Clone, Copy, PartialEq, Debug)]
enum PermissionResult {
    Passed,
    NeedsLogin,
    Forbidden,
}

fn verdict(
    operation: &Operation,
    is_unauthenticated: bool,
    is_denied: bool,
    message: &str,
) -> PermissionResult {
    let is_public = operation.permission == "public";
    if is_unauthenticated && (!is_public || message.contains("needs a login")) {
        PermissionResult::NeedsLogin
    } else if is_denied && message.contains("lacks the permission") {
        PermissionResult::Forbidden
    } else {
        PermissionResult::Passed
    }
}

/// Calls an RPC over gRPC, and returns the result of its permission check, or `None` if the caller is throttled.
async fn over_grpc(
    channel: &Channel,
    operation: &Operation,
    token: Option<&str>,
) -> Result<Option<PermissionResult>> {
    let Err(status) = call(channel, &operation.grpc_path, &bearer(token)).await? else {
        return Ok(Some(PermissionResult::Passed));
    };
    let code = status.code();
    ensure!(code != Code::Unimplemented && status.source().is_none(), "{status:?}");
    let found = verdict(
        operation,
        code == Code::Unauthenticated,
        code == Code::PermissionDenied,
        status.message(),
    );
    Ok((code != Code::ResourceExhausted).then_some(found))
}

async fn over_rest(web: &Rest, operation: &Operation) -> Result<Option<PermissionResult>> {
    let segments = operation.path.split('/').map(|it| if it.starts_with('{') { "999" } else { it });
    let path = format!("{API_PREFIX}{}", Vec::from_iter(segments).join("/"));
    let body = operation.has_request_body().then(|| json!({}));
    let reply = web.send(&operation.http_method, &path, body).await?;
    let found = verdict(operation, reply.status == 401, reply.status == 403, &reply.text);
    Ok((reply.status != 429).then_some(found))
}

async fn try_all(web: &Rest, who: &str, token: Option<&str>) -> Result<()> {
    let (expected, channel) = (expected(), web.channel());
    let web = token.map_or(web.clone(), |token| web.with_token(token));
    let mut wrong = Vec::new();
    for operation in operations() {
        let name = operation.name();
        let wanted =
            match expected.get(name).context("not in EXPECTED")?.split(' ').any(|it| it == who) {
                true => PermissionResult::Passed,
                false if token.is_none() => PermissionResult::NeedsLogin,
                false => PermissionResult::Forbidden,
            };
        // Skip the login RPCs for callers with a token. Each call is a failed login, and repeating it for every caller
        // would trigger the login throttle.
        if ["Login", "FinishOidcLogin"].contains(&name) && token.is_some() {
            continue;
        }
        let mut found =
            vec![wait_for(name, SOON, async || over_grpc(&channel, operation, token).await).await?];
        // Some calls cannot be tried here: a plain HTTP request cannot open a WebSocket, and this client would read an
        // endless stream forever.
        let is_endless = name == "WatchCluster" && wanted == PermissionResult::Passed;
        if !operation.method.is_client_streaming() && !is_endless {
            found.push(wait_for(name, SOON, async || over_rest(&web, operation).await).await?);
        }
        if found.iter().any(|found| *found != wanted) {
            wrong.push(format!("{name}: expected {wanted:?}; gRPC and REST gave {found:?}"));
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

async fn forged_headers(cluster: &Cluster, web: &Rest, admin: &Channel) -> Result<()> {
    let path = "/bellwether.v1.Users/ListUsers";
    let forged = [("bellwether-on-behalf-of", cluster.admin_identity()?.identity().uri())];
    let code = |reply: Result<_, Status>| reply.map_or_else(|status| status.code(), |_| Code::Ok);
    let anonymous = code(call(&web.channel(), path, &forged).await?);
    ensure!(anonymous == Code::Unauthenticated, "a web client got {anonymous:?}");
    let holder = code(call(admin, path, &forged).await?);
    ensure!(holder == Code::PermissionDenied, "an administrator got {holder:?}");
    let secret = token(admin, "forger", "").await?;
    for path in [
        "/bellwether.v1.Peers/ReportWeb",
        "/bellwether.v1.Nodes/Renew",
        "/bellwether.v1.NodeKeys/UnwrapKey",
    ] {
        let found = code(call(&web.channel(), path, &bearer(Some(&secret))).await?);
        let refusals = [Code::Unauthenticated, Code::PermissionDenied, Code::Unimplemented];
        ensure!(refusals.contains(&found), "a token got {found:?} from {path}");
    }
    Ok(())
}

async fn revoked_stream(web: &Rest, admin: &Channel) -> Result<()> {
    let headers = bearer(Some(&token(admin, "watcher", "").await?));
    let channel = web.channel();
    let mut changes = call(&channel, "/bellwether.v1.Monitoring/WatchCluster", &headers).await??;
    UsersClient::new(admin.clone())
        .revoke_token(v1::TokenRequest { name: "watcher".into() })
        .await?;
    let end = async {
        while changes.message().await?.is_some() {}
        Ok::<_, Status>(())
    };
    let end = tokio::time::timeout(SOON, end).await.context("the stream stays open")?;
    ensure!(
        matches!(&end, Err(status) if status.code() == Code::Unauthenticated),
        "it ended with {end:?}"
    );
    Ok(())
}
