//! Refuses to forward a request that a leader with an earlier release may misunderstand.
//!
//! Such a leader refuses an unknown RPC, but silently drops an unknown field. A new field of a released request must be
//! checked here if dropping it does harm. Fields such as `start` and `detach` are not checked: the reply shows that
//! they had no effect, and clients rely on that to work with both releases. Nor is `auto_start`, because a
//! refused shutdown does more harm than a start by hand.

use std::collections::BTreeMap;

use bellwether_core::version;
use bellwether_pki::ConnectInfo;
use bellwether_proto::v1;
use bellwether_types::vm::settings::{NAMED_VERSION, Setting};
use http::Request;
use prost::Message;
use tonic::Status;
use tonic::body::Body;

use crate::base::wire;

const CREATE_NETWORK: &str = "/bellwether.v1.Networks/CreateNetwork";
const UPLOAD: &str = "/bellwether.v1.Storages/Upload";

/// A part of a request that not every release understands.
struct Feature {
    what: &'static str,
    version: u32,
    /// Advice for the error message: what the caller can do instead, until the cluster version reaches `version`.
    instead: &'static str,
}

impl Feature {
    fn if_used(self, is_used: bool) -> Option<Self> {
        if is_used { Some(self) } else { None }
    }

    /// Fails if the cluster version is too low for this feature. The error cannot name the outdated controllers,
    /// because only the leader knows them.
    fn check(&self, cluster_version: u32) -> Result<(), Status> {
        let Self { what, version, instead } = self;
        if cluster_version >= *version {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "{what} needs cluster version {version}, and the cluster has {cluster_version}; upgrade all \
             controllers, and {instead} until then"
        )))
    }
}

const WEB_CLIENT: Feature = Feature {
    what: "this request",
    version: version::ACCESS,
    instead: "use an administrator certificate",
};
const FIREWALL: Feature = Feature {
    what: "creating a network with firewall rules",
    version: version::INITIAL_FIREWALL,
    instead: "set the rules after creating the network",
};
const ADDRESS_FILTER: Feature = Feature {
    what: "filtering a network's addresses",
    version: version::ADDRESS_FILTER,
    instead: "leave it off",
};
const CONVERSION: Feature = Feature {
    what: "converting an upload or verifying its checksum",
    version: version::TASKS,
    instead: "upload a raw file without a checksum",
};
const REVISIONS: Feature = Feature {
    what: "a setting of machine revision 2, a change of the machine type, or a monitor",
    version: version::REVISIONS,
    instead: "leave it out",
};
const FAULT_TOLERANCE: Feature =
    Feature { what: "fault tolerance", version: version::FAULT_TOLERANCE, instead: "leave it off" };
const BACKUP_RECOVERY: Feature = Feature {
    what: "a lock, a second copy or a restore test",
    version: version::BACKUP_RECOVERY,
    instead: "leave it out",
};
const ENCRYPTION: Feature = Feature {
    what: "encryption, or a given recovery key,",
    version: version::ENCRYPTION,
    instead: "leave it out",
};
const MAPPED_NETWORKS: Feature = Feature {
    what: "limiting a new pairing to mapped networks",
    version: version::SITE_SAFEGUARDS,
    instead: "set the limit after pairing",
};
const OPTIONAL_BACKUPS: Feature = Feature {
    what: "a replication that does not require backups",
    version: version::SITE_SAFEGUARDS,
    instead: "leave that setting out",
};
const TRUNK: Feature =
    Feature { what: "a NIC with a trunk", version: version::TRUNKS, instead: "leave it out" };
const WEBHOOK_HEADERS: Feature = Feature {
    what: "a webhook with headers",
    version: version::WEBHOOK_HEADERS,
    instead: "leave them out",
};
const WIDE_POLICIES: Feature = Feature {
    what: "a policy for all VMs or for pools",
    version: version::WIDE_POLICIES,
    instead: "select VMs by name or tag",
};
const QUERY: Feature = Feature {
    what: "a search for several terms or for tags",
    version: version::QUERIES,
    instead: "search for one word",
};
const RESUMPTION: Feature = Feature {
    what: "continuing an upload",
    version: version::TASKS,
    instead: "send the whole file",
};

/// Refuses to forward a request that a leader of an earlier release may misunderstand. The check may read the body's
/// first message, but puts it back, so a request that passes is still complete.
pub async fn check(cluster_version: u32, request: &mut Request<Body>) -> Result<(), Status> {
    if cluster_version >= version::LATEST {
        return Ok(());
    }
    if request.extensions().get::<ConnectInfo>().is_none() {
        WEB_CLIENT.check(cluster_version)?;
    }
    let feature_of: fn(&[u8]) -> Option<Feature> = match request.uri().path() {
        UPLOAD => of_upload,
        CREATE_NETWORK => of_new_network,
        "/bellwether.v1.Admin/CreateVm" => |it| of_new_vm(&Message::decode(it).ok()?),
        "/bellwether.v1.Admin/SetVm" => of_set_vm,
        "/bellwether.v1.Definitions/PlanVm" | "/bellwether.v1.Definitions/DefineVm" => {
            of_definition
        }
        "/bellwether.v1.Machines/EditVm" => |it| of_edit(&Message::decode(it).ok()?),
        "/bellwether.v1.Machines/ProvisionVm" => |it| {
            let v1::ProvisionRequest { vm, edit, new_disks, encrypt, .. } =
                Message::decode(it).ok()?;
            let encrypts = encrypt || new_disks.iter().any(|disk| disk.encrypt);
            of_new_vm(&vm?).or_else(|| of_edit(&edit?)).or(ENCRYPTION.if_used(encrypts))
        },
        "/bellwether.v1.Machines/MoveDisk" => {
            |it| ENCRYPTION.if_used(v1::MoveDiskRequest::decode(it).ok()?.encrypt)
        }
        "/bellwether.v1.Storages/CreateDisk" => {
            |it| ENCRYPTION.if_used(v1::NewDisk::decode(it).ok()?.encrypt)
        }
        "/bellwether.v1.ConfigurationBackups/CreateRecoveryKey" => {
            |it| ENCRYPTION.if_used(!v1::CreateRecoveryKeyRequest::decode(it).ok()?.key.is_empty())
        }
        "/bellwether.v1.Backups/AddRepository" => |it| {
            BACKUP_RECOVERY.if_used(v1::AddRepositoryRequest::decode(it).ok()?.location?.lock_s > 0)
        },
        "/bellwether.v1.Backups/SetBackupPolicy" => |it| of_policy(&Message::decode(it).ok()?),
        "/bellwether.v1.Machines/FindVms" => {
            |it| QUERY.if_used(!v1::FindVmsRequest::decode(it).ok()?.query.is_empty())
        }
        "/bellwether.v1.Sites/InviteSite" => |it| {
            MAPPED_NETWORKS.if_used(v1::InviteSiteRequest::decode(it).ok()?.only_mapped_networks)
        },
        "/bellwether.v1.Sites/PairSite" => {
            |it| MAPPED_NETWORKS.if_used(v1::PairSiteRequest::decode(it).ok()?.only_mapped_networks)
        }
        "/bellwether.v1.Replications/EnableReplication" => {
            |it| of_replication(v1::EnableReplicationRequest::decode(it).ok()?.settings?)
        }
        "/bellwether.v1.Replications/EditReplication" => {
            |it| of_replication(v1::EditReplicationRequest::decode(it).ok()?.settings?)
        }
        "/bellwether.v1.Notifications/SetNotification" => |it| {
            let headers = v1::Notification::decode(it).ok()?.webhook?.headers;
            WEBHOOK_HEADERS.if_used(!headers.is_empty())
        },
        _ => return Ok(()),
    };
    let body = std::mem::replace(request.body_mut(), Body::empty());
    let (first, body) = wire::first_message(body, wire::MESSAGE_BYTES_MAX).await?;
    *request.body_mut() = body;
    // A message that cannot be decoded passes this check, because the leader will refuse it anyway.
    feature_of(&first).map_or(Ok(()), |it| it.check(cluster_version))
}

fn of_edit(edit: &v1::EditVmRequest) -> Option<Feature> {
    let is_fault_tolerant = !matches!(edit.fault_tolerance(), "" | "off");
    if edit.monitor.is_some() {
        return Some(REVISIONS);
    }
    FAULT_TOLERANCE.if_used(is_fault_tolerant)
}

fn of_new_vm(request: &v1::CreateVmRequest) -> Option<Feature> {
    let named = request.spec.as_ref().and_then(|spec| of_settings(&spec.settings));
    let has_trunk = request.spec.iter().flat_map(|spec| &spec.nics).any(v1::Nic::has_trunk);
    named.or(TRUNK.if_used(has_trunk)).or(REVISIONS.if_used(request.needs_revisions()))
}

fn of_set_vm(message: &[u8]) -> Option<Feature> {
    let hardware = v1::SetVmRequest::decode(message).ok()?.hardware?;
    let has_trunk = hardware.add_nics.iter().chain(&hardware.set_nics).any(v1::Nic::has_trunk);
    of_settings(&hardware.settings)
        .or(TRUNK.if_used(has_trunk))
        .or(REVISIONS.if_used(hardware.needs_revisions()))
}

fn of_definition(message: &[u8]) -> Option<Feature> {
    let request = v1::DefineVmRequest::decode(message).ok()?;
    let what = request.version_4_field()?;
    let named = request.definition.and_then(|it| of_settings(&it.settings));
    named.or(Some(Feature { what, version: NAMED_VERSION, instead: "leave it out" }))
}

/// Release 0.3 drops a map of settings. Later releases refuse the names that they do not know.
fn of_settings(settings: &BTreeMap<String, String>) -> Option<Feature> {
    let name = settings.keys().next()?;
    let what = Setting::find(name).map_or("a setting by name", |setting| setting.name);
    Some(Feature { what, version: NAMED_VERSION, instead: "leave it out" })
}

fn of_policy(policy: &v1::BackupPolicy) -> Option<Feature> {
    if policy.all_vms || !policy.pools.is_empty() {
        return Some(WIDE_POLICIES);
    }
    BACKUP_RECOVERY.if_used(!policy.copy_to.is_empty() || !policy.test_schedule.is_empty())
}

fn of_replication(settings: v1::ReplicationSettings) -> Option<Feature> {
    OPTIONAL_BACKUPS.if_used(settings.require_backups == Some(false))
}

fn of_new_network(message: &[u8]) -> Option<Feature> {
    let request = v1::CreateNetworkRequest::decode(message).ok()?;
    if request.filter_addresses {
        return Some(ADDRESS_FILTER);
    }
    FIREWALL.if_used(!request.firewall.is_empty())
}

/// Returns the newer feature that an upload needs, if any. The format `auto` is the default over REST, so it must not
/// be refused. It needs no feature: until the cluster's upgrade is complete, old and new leaders alike store the file
/// unconverted.
fn of_upload(message: &[u8]) -> Option<Feature> {
    let header = v1::UploadFrame::decode(message).ok()?.header?;
    if matches!(header.format.as_str(), "" | "raw" | "auto") && header.checksum.is_empty() {
        RESUMPTION.if_used(header.offset != 0)
    } else {
        Some(CONVERSION)
    }
}

#[cfg(test)]
mod tests {
    use bellwether_types::vm::settings::table::SMBIOS_UUID;
    use http_body_util::Full;

    use super::*;

    async fn forward(version: u32, method: &str, message: &impl Message) -> Result<(), Status> {
        let mut frame = vec![0];
        frame.extend(u32::try_from(message.encoded_len()).unwrap().to_be_bytes());
        frame.extend(message.encode_to_vec());
        let body = Body::new(Full::new(prost::bytes::Bytes::from(frame)));
        let mut request = Request::post(format!("/bellwether.v1.{method}")).body(body).unwrap();
        check(version, &mut request).await
    }

    async fn assert_needs_version_4(what: &str, method: &str, message: &impl Message) {
        let refusal = forward(3, method, message).await.unwrap_err();
        let cause = format!("{what} needs cluster version 4");
        assert!(refusal.message().starts_with(&cause), "{method}: {refusal}");
        forward(4, method, message).await.unwrap();
    }

    fn defining(definition: v1::VmDefinition) -> v1::DefineVmRequest {
        v1::DefineVmRequest { definition: Some(definition), ..Default::default() }
    }

    #[tokio::test]
    async fn the_smbios_uuid_is_not_forwarded_at_cluster_version_3() {
        let name = SMBIOS_UUID.name;
        let settings = BTreeMap::from([(name.to_owned(), SMBIOS_UUID.example.to_owned())]);
        let spec = v1::VmSpec { settings: settings.clone(), ..Default::default() };
        let create = v1::CreateVmRequest { spec: Some(spec), ..Default::default() };
        assert_needs_version_4(name, "Admin/CreateVm", &create).await;
        let provision = v1::ProvisionRequest { vm: Some(create), ..Default::default() };
        assert_needs_version_4(name, "Machines/ProvisionVm", &provision).await;
        let hardware = v1::HardwareChanges { settings: settings.clone(), ..Default::default() };
        let set = v1::SetVmRequest { hardware: Some(hardware), ..Default::default() };
        assert_needs_version_4(name, "Admin/SetVm", &set).await;
        let define = defining(v1::VmDefinition { settings, ..Default::default() });
        for method in ["Definitions/PlanVm", "Definitions/DefineVm"] {
            assert_needs_version_4(name, method, &define).await;
        }
    }

    #[tokio::test]
    async fn a_trunk_is_not_forwarded_at_cluster_version_3() {
        let nics = vec![v1::Nic { trunk: "10".into(), ..Default::default() }];
        let spec = v1::VmSpec { nics: nics.clone(), ..Default::default() };
        let create = v1::CreateVmRequest { spec: Some(spec), ..Default::default() };
        assert_needs_version_4(TRUNK.what, "Admin/CreateVm", &create).await;
        let hardware = v1::HardwareChanges { set_nics: nics, ..Default::default() };
        let set = v1::SetVmRequest { hardware: Some(hardware), ..Default::default() };
        assert_needs_version_4(TRUNK.what, "Admin/SetVm", &set).await;
        let nics = vec![v1::NicDefinition { trunk: Some("10".into()), ..Default::default() }];
        let define = defining(v1::VmDefinition { nics, ..Default::default() });
        assert_needs_version_4("nics.trunk", "Definitions/DefineVm", &define).await;
    }

    #[tokio::test]
    async fn a_query_is_not_forwarded_at_cluster_version_3() {
        let (method, order) = ("Machines/FindVms", "natural".into());
        let released = v1::FindVmsRequest { search: "a b".into(), order, ..Default::default() };
        forward(3, method, &released).await.unwrap();
        let query = v1::FindVmsRequest { query: "a b".into(), ..Default::default() };
        assert_needs_version_4(QUERY.what, method, &query).await;
    }

    #[tokio::test]
    async fn a_policy_for_all_vms_or_pools_is_not_forwarded_at_cluster_version_3() {
        let method = "Backups/SetBackupPolicy";
        let released = v1::BackupPolicy { tags: vec!["a".into()], ..Default::default() };
        forward(3, method, &released).await.unwrap();
        let pools = v1::BackupPolicy { pools: vec!["dev".into()], ..released };
        assert_needs_version_4(WIDE_POLICIES.what, method, &pools).await;
        let all = v1::BackupPolicy { all_vms: true, ..Default::default() };
        assert_needs_version_4(WIDE_POLICIES.what, method, &all).await;
    }

    #[tokio::test]
    async fn only_the_released_fields_of_a_definition_are_forwarded_at_cluster_version_3() {
        let method = "Definitions/DefineVm";
        let released = defining(v1::VmDefinition { vcpus: Some(2), ..Default::default() });
        forward(3, method, &released).await.unwrap();
        let clearing = v1::DefineVmRequest { clear: vec!["boot_order".into()], ..released };
        assert_needs_version_4("boot_order", method, &clearing).await;
        let disks = vec![v1::DiskDefinition { read_only: Some(false), ..Default::default() }];
        let with_disk = defining(v1::VmDefinition { disks, ..Default::default() });
        assert_needs_version_4("disks.read_only", method, &with_disk).await;
    }
}
