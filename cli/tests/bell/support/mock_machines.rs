//! The mock `Machines` service, and the calls of `Storages` and `Networks` that `bell vm` uses.

use std::sync::Arc;

use bellwether_proto::v1::machines_server::Machines;
use bellwether_proto::v1::networks_server::Networks;
use bellwether_proto::v1::storages_server::Storages;
use bellwether_proto::v1::*;
use parking_lot::Mutex;
use tonic::{Request, Response, Status, Streaming};

use super::Calls;
use super::mock_admin::{Answer, Stream_};
use super::mock_vm::vm;

#[derive(Clone)]
pub struct MockMachines {
    pub calls: Calls,
    pub provisioned: Arc<Mutex<Vec<ProvisionRequest>>>,
}

type Work = Stream_<WorkProgress>;

fn not_for_vms<T>() -> Answer<T> {
    Err(Status::unimplemented("`bell vm` does not use this call"))
}

fn volume(name: &str, users: &[&str]) -> Volume {
    let used_by = users.iter().map(ToString::to_string).collect();
    Volume { name: name.into(), path: format!("/m/{name}"), used_by, ..Default::default() }
}

impl MockMachines {
    fn answer<T>(&self, call: String, reply: T) -> Answer<T> {
        self.calls.lock().push(call);
        Ok(Response::new(reply))
    }

    /// Records the call, and answers with the progress stream of long work that creates the VM or disk called `name`.
    fn work(&self, call: String, name: &str) -> Answer<Work> {
        let (vm_id, volume) = (format!("id-of-{name}"), Some(volume(name, &[])));
        let first = WorkProgress { step: "copying".into(), total_bytes: 512, ..Default::default() };
        let last = match name {
            "huge" => Err(Status::resource_exhausted("storage default is full")),
            "noted" => {
                let about_data = bellwether_cloud_init::user_data::warning(b"no header");
                let notes = about_data.into_iter().chain(["a note".into()]).collect();
                Ok(WorkProgress { done: true, vm_id, notes, ..Default::default() })
            }
            _ => Ok(WorkProgress { done: true, vm_id, volume, ..Default::default() }),
        };
        self.answer::<Work>(call, Box::pin(tokio_stream::iter([Ok(first), last])))
    }
}

#[tonic::async_trait]
impl Machines for MockMachines {
    // These three calls behave as in a cluster before version 3.
    async fn reboot_vm(&self, _: Request<RebootRequest>) -> Answer<VmReply> {
        Err(Status::unimplemented(""))
    }
    async fn purge_vm(&self, _: Request<PurgeRequest>) -> Answer<PurgeReply> {
        Err(Status::unimplemented(""))
    }
    async fn get_vm_settings(&self, _: Request<VmRequest>) -> Answer<VmSettings> {
        Err(Status::unimplemented(""))
    }
    type ProvisionVmStream = Work;
    async fn provision_vm(&self, request: Request<ProvisionRequest>) -> Answer<Work> {
        let request = request.into_inner();
        let name = request.vm.clone().unwrap().spec.unwrap().name;
        self.provisioned.lock().push(request);
        self.work(format!("provision {name}"), &name)
    }
    type CloneVmStream = Work;
    async fn clone_vm(&self, request: Request<CloneRequest>) -> Answer<Work> {
        let CloneRequest { vm, name, storage, network, .. } = request.into_inner();
        self.work(format!("clone {vm} {name} {storage} {}", network.unwrap().address), &name)
    }
    /// Returns two pages, in reverse order of the IDs. From the third listing on, `web-1` is reported as stopped.
    async fn find_vms(&self, request: Request<FindVmsRequest>) -> Answer<FindVmsReply> {
        let FindVmsRequest { tags, node, state, page_token, .. } = request.into_inner();
        let pages = self.calls.lock().iter().filter(|it| it.starts_with("find")).count();
        let (vms, next) = match page_token.as_str() {
            _ if tags == ["none"] => (vec![], ""),
            "" => (vec![vm("web-1", if pages < 4 { "running" } else { "stopped" }, "n1")], "2"),
            _ => (vec![vm("shop", "running", "n1")], ""),
        };
        let reply = FindVmsReply { vms, next_page_token: next.into(), total: 0 };
        self.answer(format!("find {tags:?} {node} {state} {page_token}"), reply)
    }
    async fn edit_vm(&self, request: Request<EditVmRequest>) -> Answer<VmReply> {
        let edit = request.into_inner();
        let edited = Vm {
            tags: edit.set_tags,
            values: edit.set_values,
            description: edit.description.unwrap_or_default(),
            heartbeat_restart_s: edit.heartbeat_restart_s.unwrap_or_default(),
            ..vm(&edit.vm, "running", "n1")
        };
        let call = format!("edit {} {:?} {:?}", edit.vm, edit.remove_tags, edit.remove_values);
        self.answer(call, VmReply { vm: Some(edited), task: 0, notes: Vec::new() })
    }
    type MoveDiskStream = Work;
    async fn move_disk(&self, request: Request<MoveDiskRequest>) -> Answer<Work> {
        self.work(format!("move disk {}", request.get_ref().disk), "")
    }
    type TakeDiskCheckpointStream = Work;
    async fn take_disk_checkpoint(&self, request: Request<CheckpointRequest>) -> Answer<Work> {
        self.work(format!("disks take {}", request.get_ref().name), "")
    }
    type RestoreDiskCheckpointStream = Work;
    async fn restore_disk_checkpoint(&self, request: Request<CheckpointRequest>) -> Answer<Work> {
        self.work(format!("disks restore {}", request.get_ref().name), "")
    }
    async fn delete_disk_checkpoint(&self, request: Request<CheckpointRequest>) -> Answer<VmReply> {
        self.answer(format!("disks delete {}", request.get_ref().name), VmReply::default())
    }
    async fn check_revert(&self, request: Request<CheckRevertRequest>) -> Answer<Done> {
        if request.get_ref().vm == "id-of-restored" {
            return Err(Status::failed_precondition("the checkpoint has another disk"));
        }
        Ok(Response::new(Done {}))
    }
    async fn check_delete_vm(&self, _: Request<CheckDeleteVmRequest>) -> Answer<Done> {
        Ok(Response::new(Done {}))
    }
}

#[tonic::async_trait]
impl Storages for MockMachines {
    async fn list_volumes(&self, _: Request<ListVolumesRequest>) -> Answer<ListVolumesReply> {
        let volumes = vec![
            volume("root", &["shop"]),
            volume("shared", &["shop", "db"]),
            volume("shop-0", &[]),
        ];
        self.answer("volumes".into(), ListVolumesReply { volumes })
    }
    type CreateDiskStream = Work;
    async fn create_disk(&self, request: Request<NewDisk>) -> Answer<Work> {
        let NewDisk { name, bytes, .. } = request.into_inner();
        self.work(format!("create-disk {name} {bytes}"), &name)
    }
    async fn delete_volume(&self, request: Request<VolumeRequest>) -> Answer<Done> {
        self.answer(format!("delete-disk {}", request.get_ref().name), Done {})
    }
    type MoveDefaultStorageStream = Work;
    type DownloadStream = Stream_<DataFrame>;
    async fn list_storages(&self, _: Request<ListStoragesRequest>) -> Answer<ListStoragesReply> {
        not_for_vms()
    }
    async fn add_storage(&self, _: Request<AddStorageRequest>) -> Answer<Storage> {
        not_for_vms()
    }
    async fn remove_storage(&self, _: Request<StorageRequest>) -> Answer<Done> {
        not_for_vms()
    }
    async fn move_default_storage(&self, _: Request<MoveStorageRequest>) -> Answer<Work> {
        not_for_vms()
    }
    async fn resize_volume(&self, _: Request<ResizeVolumeRequest>) -> Answer<Volume> {
        not_for_vms()
    }
    async fn rename_disk(&self, _: Request<RenameDiskRequest>) -> Answer<Volume> {
        not_for_vms()
    }
    async fn upload(&self, _: Request<Streaming<UploadFrame>>) -> Answer<Volume> {
        not_for_vms()
    }
    async fn get_upload(&self, _: Request<UploadRequest>) -> Answer<UploadStatus> {
        not_for_vms()
    }
    async fn download(&self, _: Request<DownloadRequest>) -> Answer<Self::DownloadStream> {
        not_for_vms()
    }
}

#[tonic::async_trait]
impl Networks for MockMachines {
    /// The network `default` exists until a VM has been provisioned.
    async fn list_networks(&self, _: Request<ListNetworksRequest>) -> Answer<ListNetworksReply> {
        let network = |name: &str, bridge: &str, vlan| Network {
            name: name.into(),
            bridge: bridge.into(),
            vlan,
            ..Default::default()
        };
        let mut networks = vec![network("lan", "br0", 7)];
        networks.extend(self.provisioned.lock().is_empty().then(|| network("default", "bwbr1", 0)));
        self.answer("networks".into(), ListNetworksReply { networks })
    }
    async fn create_network(&self, _: Request<CreateNetworkRequest>) -> Answer<Network> {
        not_for_vms()
    }
    async fn delete_network(&self, _: Request<NetworkRequest>) -> Answer<Done> {
        not_for_vms()
    }
    async fn add_port_forward(&self, _: Request<PortForwardRequest>) -> Answer<Network> {
        not_for_vms()
    }
    async fn remove_port_forward(&self, _: Request<PortForwardRequest>) -> Answer<Network> {
        not_for_vms()
    }
    async fn set_firewall(&self, _: Request<SetFirewallRequest>) -> Answer<Done> {
        not_for_vms()
    }
    async fn set_address_filter(&self, _: Request<SetAddressFilterRequest>) -> Answer<Network> {
        not_for_vms()
    }
    async fn quarantine_vm(&self, _: Request<QuarantineRequest>) -> Answer<Done> {
        not_for_vms()
    }
}
