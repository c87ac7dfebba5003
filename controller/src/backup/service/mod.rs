//! The `Backups` and `BackupRecovery` services. [`crate::backup`] does the work.

pub mod create;
mod files;
mod policies;
pub mod repositories;
mod secrets;

use bellwether_proto::v1;
use bellwether_proto::v1::backup_recovery_server::BackupRecovery;
use bellwether_proto::v1::backups_server::Backups;
use tonic::Streaming;

use super::choice;
use crate::base::controller::Controller;
use crate::base::rpc::BoxStream;
use crate::scope::handler::{AdminApi, serve_scoped};

pub type Reports = BoxStream<v1::BackupProgress>;

serve_scoped! {
    impl Backups for AdminApi {
        type CreateBackupStream = Reports;
        type ListBackupsStream = BoxStream<v1::Backup>;
        type VerifyBackupsStream = Reports;
        type PruneBackupsStream = Reports;
        type DeleteBackupStream = Reports;
        type RestoreBackupStream = Reports;
        type ReadBackupStream = BoxStream<v1::BackupData>;

        fn add_repository(v1::AddRepositoryRequest) -> v1::Repository;
        fn list_repositories(v1::ListRepositoriesRequest) -> v1::ListRepositoriesReply;
        fn remove_repository(v1::RepositoryRequest) -> v1::Done;
        fn create_backup(v1::CreateBackupRequest) -> Reports;
        fn cancel_backup(v1::CancelBackupRequest) -> v1::Done;
        fn list_backups(v1::ListBackupsRequest) -> BoxStream<v1::Backup>;
        fn verify_backups(v1::VerifyBackupsRequest) -> Reports;
        fn prune_backups(v1::PruneBackupsRequest) -> Reports;
        fn delete_backup(v1::BackupChoice) -> Reports;
        fn restore_backup(v1::RestoreBackupRequest) -> Reports;
        fn read_backup(Streaming<v1::BackupRead>) -> BoxStream<v1::BackupData>;
        fn set_backup_policy(v1::BackupPolicy) -> v1::BackupPolicy;
        fn list_backup_policies(v1::ListBackupPoliciesRequest) -> v1::ListBackupPoliciesReply;
        fn delete_backup_policy(v1::BackupPolicyRequest) -> v1::Done;
        fn get_backup_status(v1::BackupStatusRequest) -> v1::BackupStatus;
    }
}

serve_scoped! {
    impl BackupRecovery for AdminApi {
        type CopyBackupsStream = Reports;
        type TestRestoreStream = Reports;
        type ListGuestFilesStream = BoxStream<v1::GuestFiles>;
        type GetGuestFileStream = BoxStream<v1::DataFrame>;

        fn edit_repository(v1::EditRepositoryRequest) -> v1::EditRepositoryReply;
        fn copy_backups(v1::CopyBackupsRequest) -> Reports;
        fn run_backup_policy(v1::BackupPolicyRequest) -> v1::Done;
        fn test_restore(v1::TestRestoreRequest) -> Reports;
        fn list_guest_files(v1::GuestFilesRequest) -> BoxStream<v1::GuestFiles>;
        fn get_guest_file(v1::GuestFilesRequest) -> BoxStream<v1::DataFrame>;
    }
}

/// Adds the present names of the VMs to a result.
pub fn with_names(controller: &Controller, mut result: v1::BackupProgress) -> v1::BackupProgress {
    let state = controller.state();
    result.backups.iter_mut().for_each(|backup| choice::describe(&state, backup));
    result
}
