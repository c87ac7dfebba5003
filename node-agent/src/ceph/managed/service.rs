//! The `HostManagedCeph` service.

use std::sync::Arc;

use bellwether_ceph::device::Device;
use bellwether_ceph::host::check_monitor_ports;
use bellwether_ceph::{Disk, Error};
use bellwether_proto::v1;
use bellwether_proto::v1::host_managed_ceph_server::HostManagedCeph;
use bellwether_types::NodeId;
use prost::Message;
use tonic::{Request, Response, Status};

use super::connection::Recipient;
use super::mount::check_mount_point;
use super::peers::STALE;
use super::{CONFIG_FILE, Managed};

type Reply<T> = Result<Response<T>, Status>;

pub struct ManagedCephService(pub Arc<Managed>);

fn reply<T>(outcome: Result<T, Error>) -> Reply<T> {
    outcome.map(Response::new).map_err(|it| Status::failed_precondition(it.to_string()))
}

impl ManagedCephService {
    fn admit(&self, term: u64) -> Result<(), Status> {
        if term < self.0.node.terms.highest() {
            Err(Status::aborted("another controller is the leader"))
        } else {
            Ok(())
        }
    }
}

#[tonic::async_trait]
impl HostManagedCeph for ManagedCephService {
    async fn configure_ceph(&self, request: Request<v1::CephConfig>) -> Reply<v1::CephHostReport> {
        self.admit(request.get_ref().term)?;
        let config = v1::CephConfig { term: 0, ..request.into_inner() };
        reply(self.0.blocking(|it| it.store(config).map(|()| it.report())).await)
    }

    async fn run_ceph_command(&self, request: Request<v1::CephCommand>) -> Reply<v1::CephOutput> {
        self.admit(request.get_ref().term)?;
        reply(
            self.0
                .ceph
                .send(Recipient::Monitors, request.into_inner().json)
                .await
                .map(|text| v1::CephOutput { text }),
        )
    }

    async fn list_devices(&self, _: Request<v1::CephRequest>) -> Reply<v1::CephDisks> {
        reply(self.0.blocking(Managed::unused_devices).await)
    }

    async fn find_device(&self, request: Request<v1::DevicePath>) -> Reply<v1::DevicePath> {
        let found = self.0.blocking(move |_| Device::at(request.get_ref().path.as_ref())).await;
        reply(found.map(|it| v1::DevicePath { path: it.path.display().to_string() }))
    }

    async fn reserve_device(
        &self,
        request: Request<v1::ReserveDeviceRequest>,
    ) -> Reply<v1::ReservedDevice> {
        reply(self.0.blocking(move |it| it.reserve(request.get_ref())).await)
    }

    async fn erase_osd(&self, request: Request<v1::EraseOsdRequest>) -> Reply<v1::Done> {
        self.admit(request.get_ref().term)?;
        reply(self.0.erase_osd(&request.get_ref().uuid).await.map(|()| v1::Done {}))
    }
}

impl Managed {
    fn check_cluster(&self, fsid: &str) -> Result<(), Error> {
        match self.config().fsid {
            own if own.is_empty() || own == fsid => Ok(()),
            own => Err(Error::OtherCluster { own, dir: self.dir.path().to_owned() }),
        }
    }

    fn store(&self, config: v1::CephConfig) -> Result<(), Error> {
        self.check_cluster(&config.fsid)?;
        if config != self.config() {
            self.dir.create()?;
            self.dir.write(CONFIG_FILE, &config.encode_to_vec(), 0o600)?;
            self.config.send_replace(config);
            // The administrator's old key has already stopped working.
            self.write_keyrings()?;
        }
        Ok(())
    }

    fn report(&self) -> v1::CephHostReport {
        let (hosts, known) = (self.config().hosts, self.known.lock());
        let disk = |disk: &Disk| v1::ReservedDevice {
            uuid: disk.uuid.to_string(),
            device: disk.path.display().to_string(),
            problem: known.disk_problems.get(&disk.uuid).cloned().unwrap_or_default(),
        };
        let is_unseen = |node: &u64| {
            self.settings.ceph_fast_failover
                && known
                    .reach
                    .silent_ms(NodeId(*node))
                    .is_none_or(|ms| u128::from(ms) > STALE.as_millis())
        };
        v1::CephHostReport {
            boot_id: self.node.boot_id.to_string(),
            address: known.address.map(|it| it.to_string()).unwrap_or_default(),
            can_run_monitor: known.can_run_monitor,
            release: known.release,
            has_own_key: known.has_own_key,
            has_left_shared_key: known.has_left_shared_key,
            is_mounted: known.client.is_some(),
            problems: known
                .problems
                .iter()
                .map(|(step, problem)| format!("{step}: {problem}"))
                .collect(),
            disks: known.disks.iter().map(disk).collect(),
            unseen: hosts.iter().map(|it| it.node).filter(is_unseen).collect(),
        }
    }

    fn unused_devices(&self) -> Result<v1::CephDisks, Error> {
        let describe = |device: Device| {
            self.dir.check_device(&device, true).ok().filter(Option::is_none)?;
            let signatures = device.signatures().ok()?;
            Some(v1::CephDisk {
                node: self.node.name.clone(),
                device: device.path.display().to_string(),
                state: if signatures.is_empty() { "blank" } else { "has_data" }.into(),
                bytes: device.bytes(),
                detail: format!("{} {}", device.model(), signatures.join(", ")).trim().into(),
                ..Default::default()
            })
        };
        Ok(v1::CephDisks { disks: Device::all().into_iter().filter_map(describe).collect() })
    }

    fn reserve(&self, request: &v1::ReserveDeviceRequest) -> Result<v1::ReservedDevice, Error> {
        let device = Device::at(request.device.as_ref())?;
        self.dir.check_host()?;
        let address = self.address(&request.network)?;
        if !request.new_path.is_empty() {
            self.check_cluster("")?;
            check_monitor_ports(address)?;
            check_mount_point(&request.new_path)?;
        }
        let may_erase = !request.erase.is_empty();
        if may_erase && Device::at(request.erase.as_ref()).ok().as_ref() != Some(&device) {
            return Err(Error::EraseMismatch { device: request.device.clone() });
        }
        if request
            .vm_devices
            .iter()
            .flat_map(|it| Device::at(it.as_ref()))
            .any(|it| it.overlaps(&device))
        {
            return Err(Error::DeviceOfVm { device: request.device.clone() });
        }
        let is_own = self.dir.check_device(&device, true)?.is_some();
        if !is_own && device.label()?.is_some_and(|it| request.osds.contains(&it.osd.to_string())) {
            return Err(Error::DeviceHoldsOsd { device: request.device.clone() });
        }
        let uuid = self.dir.reserve(&device, may_erase)?.to_string();
        self.note_disks()?;
        Ok(v1::ReservedDevice {
            uuid,
            device: device.path.display().to_string(),
            problem: String::new(),
        })
    }
}
