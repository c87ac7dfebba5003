//! The services whose RPCs belong to several features.

use bellwether_proto::v1;
use bellwether_proto::v1::admin_server::Admin;
use bellwether_proto::v1::diagnostics_server::Diagnostics;
use bellwether_proto::v1::machines_server::Machines;
use bellwether_proto::v1::networks_server::Networks;
use bellwether_proto::v1::storages_server::Storages;
use bellwether_proto::v1::transfers_server::Transfers;
use tonic::Streaming;

use crate::base::rpc::BoxStream;
use crate::scope::handler::{AdminApi, serve_scoped};

type Work = BoxStream<v1::WorkProgress>;

serve_scoped! {
    impl Admin for AdminApi {
        type WatchTaskStream = BoxStream<v1::Task>;
        type ValidateClusterStream = BoxStream<v1::Finding>;
        type ListEventsStream = BoxStream<v1::Event>;
        type ConsoleStream = BoxStream<v1::ConsoleOutputFrame>;

        fn get_cluster_status(v1::ClusterStatusRequest) -> v1::ClusterStatus;
        fn create_join_token(v1::CreateJoinTokenRequest) -> v1::CreateJoinTokenReply;
        fn set_cluster(v1::SetClusterRequest) -> v1::ClusterStatus;
        fn remove_member(v1::RemoveMemberRequest, by) -> v1::ClusterStatus;
        fn list_nodes(v1::ListNodesRequest) -> v1::ListNodesReply;
        fn get_node(v1::NodeRequest) -> v1::NodeReply;
        fn drain_node(v1::NodeRequest) -> v1::NodeReply;
        fn resume_node(v1::NodeRequest) -> v1::NodeReply;
        fn confirm_node_down(v1::NodeRequest, by) -> v1::NodeReply;
        fn unquarantine_node(v1::NodeRequest, by) -> v1::NodeReply;
        fn set_node(v1::SetNodeRequest) -> v1::HostLabels;
        fn set_vm(v1::SetVmRequest, by) -> v1::VmReply;
        fn set_link(v1::SetLinkRequest) -> v1::VmReply;
        fn resize_disk(v1::ResizeDiskRequest) -> v1::VmReply;
        fn accept_disk(v1::AcceptDiskRequest) -> v1::VmReply;
        fn create_vm(v1::CreateVmRequest, by) -> v1::VmReply;
        fn list_vms(v1::ListVmsRequest) -> v1::ListVmsReply;
        fn get_vm(v1::VmRequest) -> v1::VmReply;
        fn start_vm(v1::StartVmRequest, by) -> v1::VmReply;
        fn shutdown_vm(v1::StopVmRequest, by) -> v1::VmReply;
        fn stop_vm(v1::StopVmRequest, by) -> v1::VmReply;
        fn pause_vm(v1::VmRequest) -> v1::VmReply;
        fn resume_vm(v1::VmRequest) -> v1::VmReply;
        fn migrate_vm(v1::MigrateVmRequest, by) -> v1::VmReply;
        fn plan_migration(v1::MigrateVmRequest, by) -> v1::MigrationPlan;
        fn save_vm(v1::SaveVmRequest, by) -> v1::VmReply;
        fn restore_vm(v1::StartVmRequest, by) -> v1::VmReply;
        fn discard_vm(v1::VmRequest, by) -> v1::VmReply;
        fn delete_vm(v1::VmRequest) -> v1::DeleteVmReply;
        fn take_checkpoint(v1::CheckpointRequest, by) -> v1::VmReply;
        fn restore_checkpoint(v1::CheckpointRequest, by) -> v1::VmReply;
        fn delete_checkpoint(v1::CheckpointRequest, by) -> v1::VmReply;
        fn list_tasks(v1::ListTasksRequest) -> v1::ListTasksReply;
        fn get_task(v1::TaskRequest) -> v1::Task;
        fn watch_task(v1::TaskRequest) -> BoxStream<v1::Task>;
        fn cancel_task(v1::TaskRequest, by) -> v1::CancelTaskReply;
        fn validate_cluster(v1::ValidateClusterRequest) -> BoxStream<v1::Finding>;
        fn what_if(v1::WhatIfRequest) -> v1::Forecast;
        fn explain_vm(v1::VmRequest) -> v1::VmExplanation;
        fn explain_task(v1::TaskRequest) -> v1::TaskExplanation;
        fn list_events(v1::EventsRequest) -> BoxStream<v1::Event>;
        fn console(Streaming<v1::ConsoleInputFrame>) -> BoxStream<v1::ConsoleOutputFrame>;
        fn get_console_log(v1::ConsoleLogRequest) -> v1::ConsoleLog;
    }
}

serve_scoped! {
    impl Machines for AdminApi {
        type ProvisionVmStream = Work;
        type CloneVmStream = Work;
        type MoveDiskStream = Work;
        type TakeDiskCheckpointStream = Work;
        type RestoreDiskCheckpointStream = Work;

        fn provision_vm(v1::ProvisionRequest) -> Work;
        fn clone_vm(v1::CloneRequest) -> Work;
        fn reboot_vm(v1::RebootRequest) -> v1::VmReply;
        fn purge_vm(v1::PurgeRequest) -> v1::PurgeReply;
        fn get_vm_settings(v1::VmRequest) -> v1::VmSettings;
        fn find_vms(v1::FindVmsRequest) -> v1::FindVmsReply;
        fn edit_vm(v1::EditVmRequest) -> v1::VmReply;
        fn move_disk(v1::MoveDiskRequest) -> Work;
        fn take_disk_checkpoint(v1::CheckpointRequest) -> Work;
        fn restore_disk_checkpoint(v1::CheckpointRequest) -> Work;
        fn delete_disk_checkpoint(v1::CheckpointRequest) -> v1::VmReply;
        fn check_revert(v1::CheckRevertRequest) -> v1::Done;
        fn check_delete_vm(v1::CheckDeleteVmRequest) -> v1::Done;
    }
}

serve_scoped! {
    impl Networks for AdminApi {
        fn list_networks(v1::ListNetworksRequest) -> v1::ListNetworksReply;
        fn create_network(v1::CreateNetworkRequest) -> v1::Network;
        fn delete_network(v1::NetworkRequest) -> v1::Done;
        fn add_port_forward(v1::PortForwardRequest) -> v1::Network;
        fn remove_port_forward(v1::PortForwardRequest) -> v1::Network;
        fn set_firewall(v1::SetFirewallRequest) -> v1::Done;
        fn set_address_filter(v1::SetAddressFilterRequest) -> v1::Network;
        fn quarantine_vm(v1::QuarantineRequest, by) -> v1::Done;
    }
}

serve_scoped! {
    impl Storages for AdminApi {
        type MoveDefaultStorageStream = Work;
        type CreateDiskStream = Work;
        type DownloadStream = BoxStream<v1::DataFrame>;

        fn list_storages(v1::ListStoragesRequest) -> v1::ListStoragesReply;
        fn add_storage(v1::AddStorageRequest) -> v1::Storage;
        fn remove_storage(v1::StorageRequest) -> v1::Done;
        fn move_default_storage(v1::MoveStorageRequest) -> Work;
        fn list_volumes(v1::ListVolumesRequest) -> v1::ListVolumesReply;
        fn create_disk(v1::NewDisk) -> Work;
        fn resize_volume(v1::ResizeVolumeRequest) -> v1::Volume;
        fn rename_disk(v1::RenameDiskRequest) -> v1::Volume;
        fn delete_volume(v1::VolumeRequest) -> v1::Done;
        fn upload(Streaming<v1::UploadFrame>) -> v1::Volume;
        fn get_upload(v1::UploadRequest) -> v1::UploadStatus;
        fn download(v1::DownloadRequest) -> BoxStream<v1::DataFrame>;
    }
}

serve_scoped! {
    impl Transfers for AdminApi {
        type ImportUrlStream = Work;
        type ExportVmStream = Work;
        type DownloadExportStream = BoxStream<v1::DataFrame>;

        fn import_url(v1::ImportRequest) -> Work;
        fn plan_import(v1::PlanImportRequest) -> v1::ImportPlan;
        fn export_vm(v1::ExportRequest) -> Work;
        fn download_export(v1::DownloadExportRequest) -> BoxStream<v1::DataFrame>;
    }
}

serve_scoped! {
    impl Diagnostics for AdminApi {
        type ValidateLiveStream = Work;
        type GetSupportBundleStream = BoxStream<v1::DataFrame>;

        fn validate_live(v1::ValidateLiveRequest) -> Work;
        fn get_support_bundle(v1::SupportBundleRequest) -> BoxStream<v1::DataFrame>;
    }
}
