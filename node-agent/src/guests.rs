//! The `HostGuests` service, which passes the guest services' settings to the VMMs and collects their reports. It also
//! applies each VM's CPU weight and limit to its cgroup.
//!
//! Each call has its own connection to a VMM, and bypasses the tokio task that executes the VM's commands. So a call
//! never delays a migration.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use bellwether_proto::v1::guest_client::GuestClient;
use bellwether_proto::v1::host_guests_server::HostGuests;
use bellwether_proto::v1::{
    CpuShare, GuestInfo, GuestSettings, SyncGuestsReply, SyncGuestsRequest,
};
use bellwether_types::{Epoch, VmId};
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};

use crate::node::Node;
use crate::registry::Registry;
use crate::runtime_dir::RuntimeDir;
use crate::{jail, vmm};

/// The timeout for sending the guest settings to all VMMs and collecting their reports. The calls share one deadline.
const SYNC_MAX: Duration = Duration::from_secs(2);
/// The limit on concurrent calls to VMMs, and so on open sockets.
pub(crate) const CALLS_AT_ONCE: usize = 64;
/// The limit on the total size of the guests' key-value pairs. A reply beyond gRPC's limit of 4 MiB would fail, and
/// hide every guest of the node.
const VALUES_BYTES_MAX: usize = 2 << 20;
/// The limits for one VMM's report: the total size of its text, not counting the key-value pairs, and the length of
/// each list. A healthy VMM stays below both.
const FACTS_BYTES_MAX: usize = 4 << 10;
const ITEMS_MAX: usize = 64;

pub struct GuestsService {
    registry: Arc<Registry>,
    applied: Arc<Mutex<Applied>>,
}

/// The CPU weight and limit last written to the cgroup of each incarnation. Unchanged values are not written again,
/// because each write restarts the kernel's accounting period.
type Applied = BTreeMap<(VmId, Epoch), CpuShare>;

impl GuestsService {
    pub fn new(registry: Arc<Registry>) -> Self {
        Self { registry, applied: Arc::default() }
    }
}

#[tonic::async_trait]
impl HostGuests for GuestsService {
    async fn sync_guests(
        &self,
        request: Request<SyncGuestsRequest>,
    ) -> Result<Response<SyncGuestsReply>, Status> {
        let deadline = Instant::now() + SYNC_MAX;
        let SyncGuestsRequest { guests, cpu } = request.into_inner();
        let (registry, applied) = (Arc::clone(&self.registry), Arc::clone(&self.applied));
        let found = tokio::task::spawn_blocking(move || {
            let mut applied = applied.lock();
            apply_cpu(registry.node(), &cpu, &mut applied)?;
            find_sockets(&registry.node().runtime, guests)
        });
        let found = found.await.map_err(io::Error::from).flatten();
        let found =
            found.map_err(|error| Status::unavailable(format!("list the VMMs: {error}")))?;
        let calls = futures::stream::iter(found).map(|(socket, it)| sync(socket, it, deadline));
        let reports: Vec<_> = calls.buffer_unordered(CALLS_AT_ONCE).collect().await;
        let mut guests = reports.into_iter().flatten().collect();
        limit_values(&mut guests);
        Ok(Response::new(SyncGuestsReply { guests }))
    }
}

fn apply_cpu(
    node: &Node,
    wanted: &BTreeMap<String, CpuShare>,
    applied: &mut Applied,
) -> io::Result<()> {
    let homes = newest_homes(&node.runtime.homes())?;
    applied.retain(|(vm, epoch), _| homes.get(vm) == Some(epoch));
    for (vm, epoch) in homes {
        let Some(&share) = wanted.get(&vm.to_string()) else { continue };
        if applied.get(&(vm, epoch)) == Some(&share) {
            continue;
        }
        let home = node.runtime.home(vm, epoch);
        let Some(group) = node.jail.group(&home, node.boot_id) else { continue };
        match group.set_cpu(jail::cpu(share)) {
            Ok(()) => {
                applied.insert((vm, epoch), share);
            }
            // The VMM is about to start, or has exited.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(vm_id = %vm, %error, "cannot set the CPU weight and limit")
            }
        }
    }
    Ok(())
}

/// Pairs the settings with the socket of each VM's newest incarnation. VMs that are not here are left out.
fn find_sockets(
    runtime: &RuntimeDir,
    guests: Vec<GuestSettings>,
) -> io::Result<Vec<(PathBuf, GuestSettings)>> {
    let with_id = |it: GuestSettings| Some((it.vm_id.parse::<VmId>().ok()?, it));
    let wanted: BTreeMap<_, _> = guests.into_iter().filter_map(with_id).collect();
    let homes = newest_homes(&runtime.homes())?;
    let with_socket = |(vm, it)| Some((runtime.home(vm, *homes.get(&vm)?).socket(), it));
    Ok(wanted.into_iter().filter_map(with_socket).collect())
}

/// The socket through which a data mover reaches the VM's newest VMM, if the VM has one on this node.
pub(crate) fn find_capture_socket(runtime: &RuntimeDir, vm: VmId) -> io::Result<Option<PathBuf>> {
    let homes = newest_homes(&runtime.homes())?;
    Ok(homes.get(&vm).map(|epoch| runtime.home(vm, *epoch).capture_socket()))
}

/// The newest epoch of each VM that has an incarnation directory. Unlike [`RuntimeDir::incarnations`], this never
/// removes a directory, so it is safe while an owner task is still creating one.
pub(crate) fn newest_homes(parent: &Path) -> io::Result<BTreeMap<VmId, Epoch>> {
    let parse = |name: &str| {
        let (vm, epoch) = name.split_once('.')?;
        Some((vm.parse::<VmId>().ok()?, Epoch(epoch.parse().ok()?)))
    };
    let mut homes = BTreeMap::new();
    for entry in fs::read_dir(parent)? {
        if let Some((vm, epoch)) = entry?.file_name().to_str().and_then(parse) {
            let newest = homes.entry(vm).or_insert(epoch);
            *newest = epoch.max(*newest);
        }
    }
    Ok(homes)
}

/// Sends the settings to one VMM, and returns its report. Returns `None` if the VMM misses the deadline, has exited or
/// is too old to have the `Guest` service, or if its report exceeds the size limits.
async fn sync(
    socket: PathBuf,
    settings: GuestSettings,
    deadline: Instant,
) -> Option<(String, GuestInfo)> {
    let vm_id = settings.vm_id.clone();
    let mut client = GuestClient::new(vmm::channel(&socket));
    let reply = timeout_at(deadline, client.sync_guest(settings)).await;
    match reply.unwrap_or_else(|_| Err(Status::deadline_exceeded("the VMM did not reply"))) {
        Ok(info) => Some(info.into_inner()).filter(is_within_limits).map(|info| (vm_id, info)),
        Err(error) => {
            tracing::debug!(vm_id, %error, "no report from the guest services");
            None
        }
    }
}

fn is_within_limits(info: &GuestInfo) -> bool {
    let facts = [
        &info.heartbeat,
        &info.os,
        &info.kernel,
        &info.hostname,
        &info.application,
        &info.application_detail,
    ];
    let listed = info.addresses.iter().chain(&info.blocked_commands);
    let bytes: usize = facts.into_iter().chain(listed).map(String::len).sum();
    let counts = [info.addresses.len(), info.values.len(), info.blocked_commands.len()];
    bytes <= FACTS_BYTES_MAX && counts.into_iter().all(|count| count <= ITEMS_MAX)
}

/// Keeps the reply within `VALUES_BYTES_MAX` by dropping the key-value pairs of the guests with the most data.
fn limit_values(guests: &mut BTreeMap<String, GuestInfo>) {
    let bytes = |info: &GuestInfo| -> usize {
        info.values.iter().map(|(key, value)| key.len() + value.len()).sum()
    };
    let mut infos: Vec<_> = guests.values_mut().collect();
    infos.sort_by_cached_key(|info| bytes(info));
    let mut total = 0;
    for info in infos {
        total += bytes(info);
        if total > VALUES_BYTES_MAX {
            info.values.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use bellwether_proto::v1::guest_server::{Guest, GuestServer};
    use tokio::net::UnixListener;
    use tokio_stream::wrappers::UnixListenerStream;
    use tonic::service::Routes;
    use tonic::transport::Server;

    use super::*;

    struct Echo;

    #[tonic::async_trait]
    impl Guest for Echo {
        async fn sync_guest(
            &self,
            request: Request<GuestSettings>,
        ) -> Result<Response<GuestInfo>, Status> {
            Ok(Response::new(GuestInfo { values: request.into_inner().values, ..<_>::default() }))
        }
    }

    fn settings(vm: VmId) -> GuestSettings {
        let values = [("a".into(), "1".into())].into();
        GuestSettings { vm_id: vm.to_string(), values, monitor: None, heartbeat_restart_s: 0 }
    }

    fn vm(number: u128) -> VmId {
        VmId::from_uuid(uuid::Uuid::from_u128(number))
    }

    #[test]
    fn socket_lookup_finds_the_newest_incarnation_of_each_requested_vm() {
        let dir = tempfile::tempdir().unwrap();
        let runtime = RuntimeDir::open(dir.path()).unwrap();
        for (vm, epoch) in [(vm(1), 9), (vm(1), 10), (vm(2), 1)] {
            runtime.home(vm, Epoch(epoch)).create().unwrap();
        }
        let wanted = vec![settings(vm(1)), settings(vm(3)), GuestSettings::default()];
        let expected = (runtime.home(vm(1), Epoch(10)).socket(), settings(vm(1)));
        assert_eq!(find_sockets(&runtime, wanted).unwrap(), [expected]);
    }

    #[tokio::test]
    async fn a_vmm_that_is_old_stuck_or_gone_is_left_out() {
        let dir = tempfile::tempdir().unwrap();
        let listen = |name| UnixListener::bind(dir.path().join(name)).unwrap();
        let services = [("new", Routes::new(GuestServer::new(Echo))), ("old", Routes::default())];
        for (name, routes) in services {
            let incoming = UnixListenerStream::new(listen(name));
            tokio::spawn(Server::builder().add_routes(routes).serve_with_incoming(incoming));
        }
        let _stuck = listen("stuck");
        let ask = |name| sync(dir.path().join(name), settings(vm(1)), Instant::now() + SYNC_MAX);
        assert_eq!(ask("new").await.unwrap().1.values, settings(vm(1)).values);
        let values = (0..=ITEMS_MAX).map(|key| (key.to_string(), String::new())).collect();
        let too_many = GuestSettings { values, ..settings(vm(1)) };
        assert_eq!(sync(dir.path().join("new"), too_many, Instant::now() + SYNC_MAX).await, None);
        assert!(!is_within_limits(&GuestInfo { os: "x".repeat(1 << 20), ..<_>::default() }));
        for name in ["old", "stuck", "gone"] {
            assert_eq!(ask(name).await, None, "{name}");
        }
    }

    #[test]
    fn the_largest_values_are_left_out_of_a_reply_that_is_too_large() {
        let info = |bytes| GuestInfo {
            values: [("k".into(), "v".repeat(bytes))].into(),
            ..<_>::default()
        };
        let mut guests = [("a".into(), info(VALUES_BYTES_MAX - 1)), ("b".into(), info(9))].into();
        limit_values(&mut guests);
        assert_eq!((&guests["a"], &guests["b"]), (&GuestInfo::default(), &info(9)));
    }
}
