//! The services whose RPCs belong to several features.

use bellwether_proto::v1;
use bellwether_proto::v1::admin_server::Admin;
use bellwether_proto::v1::diagnostics_server::Diagnostics;
use bellwether_proto::v1::machines_server::Machines;
use bellwether_proto::v1::networks_server::Networks;
use bellwether_proto::v1::storages_server::Storages;
use bellwether_proto::v1::transfers_server::Transfers;
use tonic::Streaming;

use crate::base::rpc::Replies;
use crate::scope::handler::serve_scoped;
use crate::{consoles, members, monitor, network, storage, tasks, transfer, validate, vms};

type Work = Replies<v1::WorkProgress>;

serve_scoped! {
    service Admin {
        type WatchTaskStream = Replies<v1::Task>;
        type ValidateClusterStream = Replies<v1::Finding>;
        type ListEventsStream = Replies<v1::Event>;
        type ConsoleStream = Replies<v1::ConsoleOutputFrame>;

        fn get_cluster_status(v1::ClusterStatusRequest) -> v1::ClusterStatus
            = members::cluster::get_cluster_status;
        fn create_join_token(v1::CreateJoinTokenRequest) -> v1::CreateJoinTokenReply
            = members::cluster::create_join_token;
        fn set_cluster(v1::SetClusterRequest) -> v1::ClusterStatus = members::cluster::set_cluster;
        fn remove_member(v1::RemoveMemberRequest, by) -> v1::ClusterStatus
            = members::removal::remove_member;
        fn list_nodes(v1::ListNodesRequest) -> v1::ListNodesReply = members::nodes::list_nodes;
        fn get_node(v1::NodeRequest) -> v1::NodeReply = members::nodes::get_node;
        fn drain_node(v1::NodeRequest) -> v1::NodeReply = members::nodes::drain_node;
        fn resume_node(v1::NodeRequest) -> v1::NodeReply = members::nodes::resume_node;
        fn confirm_node_down(v1::NodeRequest, by) -> v1::NodeReply
            = members::nodes::confirm_node_down;
        fn unquarantine_node(v1::NodeRequest, by) -> v1::NodeReply
            = members::nodes::unquarantine_node;
        fn set_node(v1::SetNodeRequest) -> v1::HostLabels = members::nodes::set_node;
        fn set_vm(v1::SetVmRequest, by) -> v1::VmReply = vms::rules::set_vm;
        fn set_link(v1::SetLinkRequest) -> v1::VmReply = vms::devices::set_link;
        fn resize_disk(v1::ResizeDiskRequest) -> v1::VmReply = vms::devices::resize_disk;
        fn accept_disk(v1::AcceptDiskRequest) -> v1::VmReply = vms::devices::accept_disk;
        fn create_vm(v1::CreateVmRequest, by) -> v1::VmReply = vms::lifecycle::create_vm;
        fn list_vms(v1::ListVmsRequest) -> v1::ListVmsReply = vms::listing::list_vms;
        fn get_vm(v1::VmRequest) -> v1::VmReply = vms::lifecycle::get_vm;
        fn start_vm(v1::StartVmRequest, by) -> v1::VmReply = vms::lifecycle::start_vm;
        fn shutdown_vm(v1::StopVmRequest, by) -> v1::VmReply = vms::lifecycle::shutdown_vm;
        fn stop_vm(v1::StopVmRequest, by) -> v1::VmReply = vms::lifecycle::stop_vm;
        fn pause_vm(v1::VmRequest) -> v1::VmReply = vms::lifecycle::pause_vm;
        fn resume_vm(v1::VmRequest) -> v1::VmReply = vms::lifecycle::resume_vm;
        fn migrate_vm(v1::MigrateVmRequest, by) -> v1::VmReply = vms::lifecycle::migrate_vm;
        fn plan_migration(v1::MigrateVmRequest, by) -> v1::MigrationPlan
            = vms::migration_plan::plan_migration;
        fn save_vm(v1::SaveVmRequest, by) -> v1::VmReply = vms::lifecycle::save_vm;
        fn restore_vm(v1::StartVmRequest, by) -> v1::VmReply = vms::lifecycle::restore_vm;
        fn discard_vm(v1::VmRequest, by) -> v1::VmReply = vms::lifecycle::discard_vm;
        fn delete_vm(v1::VmRequest) -> v1::DeleteVmReply = vms::deletion::delete_vm;
        fn take_checkpoint(v1::CheckpointRequest, by) -> v1::VmReply
            = vms::checkpoints::take_checkpoint;
        fn restore_checkpoint(v1::CheckpointRequest, by) -> v1::VmReply
            = vms::checkpoints::restore_checkpoint;
        fn delete_checkpoint(v1::CheckpointRequest, by) -> v1::VmReply
            = vms::checkpoints::delete_checkpoint;
        fn list_tasks(v1::ListTasksRequest) -> v1::ListTasksReply = tasks::service::list_tasks;
        fn get_task(v1::TaskRequest) -> v1::Task = tasks::service::get_task;
        fn watch_task(v1::TaskRequest) -> Replies<v1::Task> = tasks::service::watch_task;
        fn cancel_task(v1::TaskRequest, by) -> v1::CancelTaskReply = tasks::cancel::cancel_task;
        fn validate_cluster(v1::ValidateClusterRequest) -> Replies<v1::Finding>
            = validate::validate_cluster;
        fn what_if(v1::WhatIfRequest) -> v1::Forecast = vms::forecast::what_if;
        fn explain_vm(v1::VmRequest) -> v1::VmExplanation = vms::forecast::explain_vm;
        fn explain_task(v1::TaskRequest) -> v1::TaskExplanation = vms::forecast::explain_task;
        fn list_events(v1::EventsRequest) -> Replies<v1::Event> = tasks::service::list_events;
        fn console(Streaming<v1::ConsoleInputFrame>) -> Replies<v1::ConsoleOutputFrame>
            = consoles::service::console;
        fn get_console_log(v1::ConsoleLogRequest) -> v1::ConsoleLog
            = consoles::service::get_console_log;
    }
}

serve_scoped! {
    service Machines {
        type ProvisionVmStream = Work;
        type CloneVmStream = Work;
        type MoveDiskStream = Work;
        type TakeDiskCheckpointStream = Work;
        type RestoreDiskCheckpointStream = Work;

        fn provision_vm(v1::ProvisionRequest) -> Work = vms::provision::provision_vm;
        fn clone_vm(v1::CloneRequest) -> Work = vms::clone::clone_vm;
        fn reboot_vm(v1::RebootRequest) -> v1::VmReply = vms::start::reboot::reboot_vm;
        fn purge_vm(v1::PurgeRequest) -> v1::PurgeReply = vms::deletion::purge_vm;
        fn get_vm_settings(v1::VmRequest) -> v1::VmSettings = vms::settings::get_vm_settings;
        fn find_vms(v1::FindVmsRequest) -> v1::FindVmsReply = vms::listing::find_vms;
        fn edit_vm(v1::EditVmRequest) -> v1::VmReply = vms::profile::edit_vm;
        fn move_disk(v1::MoveDiskRequest) -> Work = vms::disk_move::move_disk;
        fn take_disk_checkpoint(v1::CheckpointRequest) -> Work
            = vms::disk_checkpoints::take_disk_checkpoint;
        fn restore_disk_checkpoint(v1::CheckpointRequest) -> Work
            = vms::disk_checkpoints::restore_disk_checkpoint;
        fn delete_disk_checkpoint(v1::CheckpointRequest) -> v1::VmReply
            = vms::disk_checkpoints::delete_disk_checkpoint;
        fn check_revert(v1::CheckRevertRequest) -> v1::Done = vms::checkpoints::check_revert;
        fn check_delete_vm(v1::CheckDeleteVmRequest) -> v1::Done = vms::deletion::check_delete_vm;
    }
}

serve_scoped! {
    service Networks {
        fn list_networks(v1::ListNetworksRequest) -> v1::ListNetworksReply
            = network::service::list_networks;
        fn create_network(v1::CreateNetworkRequest) -> v1::Network
            = network::service::create_network;
        fn delete_network(v1::NetworkRequest) -> v1::Done = network::service::delete_network;
        fn add_port_forward(v1::PortForwardRequest) -> v1::Network
            = network::service::add_port_forward;
        fn remove_port_forward(v1::PortForwardRequest) -> v1::Network
            = network::service::remove_port_forward;
        fn set_firewall(v1::SetFirewallRequest) -> v1::Done = network::service::set_firewall;
        fn set_address_filter(v1::SetAddressFilterRequest) -> v1::Network
            = network::service::set_address_filter;
        fn quarantine_vm(v1::QuarantineRequest, by) -> v1::Done = network::service::quarantine_vm;
    }
}

serve_scoped! {
    service Storages {
        type MoveDefaultStorageStream = Work;
        type CreateDiskStream = Work;
        type DownloadStream = Replies<v1::DataFrame>;

        fn list_storages(v1::ListStoragesRequest) -> v1::ListStoragesReply
            = monitor::growth::list_storages;
        fn add_storage(v1::AddStorageRequest) -> v1::Storage = storage::storages::add_storage;
        fn remove_storage(v1::StorageRequest) -> v1::Done = storage::storages::remove_storage;
        fn move_default_storage(v1::MoveStorageRequest) -> Work
            = storage::move_default::move_default_storage;
        fn list_volumes(v1::ListVolumesRequest) -> v1::ListVolumesReply
            = storage::volumes::list_volumes;
        fn create_disk(v1::NewDisk) -> Work = storage::volumes::create_disk;
        fn resize_volume(v1::ResizeVolumeRequest) -> v1::Volume = vms::devices::resize_volume;
        fn rename_disk(v1::RenameDiskRequest) -> v1::Volume = storage::volumes::rename_disk;
        fn delete_volume(v1::VolumeRequest) -> v1::Done = storage::volumes::delete_volume;
        fn upload(Streaming<v1::UploadFrame>) -> v1::Volume = transfer::upload::upload;
        fn get_upload(v1::UploadRequest) -> v1::UploadStatus = transfer::upload::get_upload;
        fn download(v1::DownloadRequest) -> Replies<v1::DataFrame> = transfer::download::download;
    }
}

serve_scoped! {
    service Transfers {
        type ImportUrlStream = Work;
        type ImportVmStream = Work;
        type TestWarmImportStream = Work;
        type CutOverVmStream = Work;
        type HashWarmDiskStream = Replies<v1::BlockHashes>;
        type ExportVmStream = Work;
        type DownloadExportStream = Replies<v1::DataFrame>;

        fn import_url(v1::ImportRequest) -> Work = transfer::import::import_url;
        fn plan_import(v1::PlanImportRequest) -> v1::ImportPlan = transfer::appliance::plan_import;
        fn import_vm(v1::VmImportRequest) -> Work = transfer::source_vm::import_vm;
        fn plan_vm_import(v1::VmImportRequest) -> v1::VmImportPlan = transfer::source_vm::plan_vm_import;
        fn list_warm_imports(v1::ListWarmImportsRequest) -> v1::WarmImports
            = transfer::source_vm::list_warm_imports;
        fn test_warm_import(v1::WarmTestRequest) -> Work = transfer::source_vm::test_warm_import;
        fn plan_cutover(v1::CutoverRequest) -> v1::VmImportPlan = transfer::source_vm::plan_cutover;
        fn cut_over_vm(v1::CutoverRequest) -> Work = transfer::source_vm::cut_over_vm;
        fn hash_warm_disk(v1::WarmDiskRequest) -> Replies<v1::BlockHashes> = transfer::source_vm::hash_warm_disk;
        fn export_vm(v1::ExportRequest) -> Work = transfer::export::export_vm;
        fn download_export(v1::DownloadExportRequest) -> Replies<v1::DataFrame>
            = transfer::download::download_export;
    }
}

serve_scoped! {
    service Diagnostics {
        type ValidateLiveStream = Work;
        type GetSupportBundleStream = Replies<v1::DataFrame>;

        fn validate_live(v1::ValidateLiveRequest) -> Work = validate::live::validate_live;
        fn get_support_bundle(v1::SupportBundleRequest) -> Replies<v1::DataFrame>
            = validate::bundle::get_support_bundle;
    }
}
