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
use crate::base::rpc::Replies;
use crate::scope::handler::serve_scoped;

pub type Reports = BoxStream<v1::BackupProgress>;

serve_scoped! {
    service Backups {
        type CreateBackupStream = Replies<v1::BackupProgress>;
        type ListBackupsStream = Replies<v1::Backup>;
        type VerifyBackupsStream = Replies<v1::BackupProgress>;
        type PruneBackupsStream = Replies<v1::BackupProgress>;
        type DeleteBackupStream = Replies<v1::BackupProgress>;
        type RestoreBackupStream = Replies<v1::BackupProgress>;
        type ReadBackupStream = Replies<v1::BackupData>;

        fn add_repository(v1::AddRepositoryRequest) -> v1::Repository
            = repositories::add_repository;
        fn list_repositories(v1::ListRepositoriesRequest) -> v1::ListRepositoriesReply
            = repositories::list_repositories;
        fn remove_repository(v1::RepositoryRequest) -> v1::Done = repositories::remove_repository;
        fn create_backup(v1::CreateBackupRequest) -> Replies<v1::BackupProgress>
            = create::create_backup;
        fn cancel_backup(v1::CancelBackupRequest) -> v1::Done = create::cancel_backup;
        fn list_backups(v1::ListBackupsRequest) -> Replies<v1::Backup>
            = repositories::list_backups;
        fn verify_backups(v1::VerifyBackupsRequest) -> Replies<v1::BackupProgress>
            = repositories::verify_backups;
        fn prune_backups(v1::PruneBackupsRequest) -> Replies<v1::BackupProgress>
            = repositories::prune_backups;
        fn delete_backup(v1::BackupChoice) -> Replies<v1::BackupProgress>
            = repositories::delete_backup;
        fn restore_backup(v1::RestoreBackupRequest) -> Replies<v1::BackupProgress>
            = crate::backup::restore::restore_backup;
        fn read_backup(Streaming<v1::BackupRead>) -> Replies<v1::BackupData>
            = repositories::read_backup;
        fn set_backup_policy(v1::BackupPolicy) -> v1::BackupPolicy = policies::set_backup_policy;
        fn list_backup_policies(v1::ListBackupPoliciesRequest) -> v1::ListBackupPoliciesReply
            = policies::list_backup_policies;
        fn delete_backup_policy(v1::BackupPolicyRequest) -> v1::Done
            = policies::delete_backup_policy;
        fn get_backup_status(v1::BackupStatusRequest) -> v1::BackupStatus
            = create::get_backup_status;
    }
}

serve_scoped! {
    service BackupRecovery {
        type CopyBackupsStream = Replies<v1::BackupProgress>;
        type TestRestoreStream = Replies<v1::BackupProgress>;
        type ListGuestFilesStream = Replies<v1::GuestFiles>;
        type GetGuestFileStream = Replies<v1::DataFrame>;

        fn edit_repository(v1::EditRepositoryRequest) -> v1::EditRepositoryReply
            = secrets::edit_repository;
        fn copy_backups(v1::CopyBackupsRequest) -> Replies<v1::BackupProgress>
            = crate::backup::copy::copy_backups;
        fn run_backup_policy(v1::BackupPolicyRequest) -> v1::Done
            = crate::backup::policies::run_backup_policy;
        fn test_restore(v1::TestRestoreRequest) -> Replies<v1::BackupProgress>
            = crate::backup::restore::trial::test_restore;
        fn list_guest_files(v1::GuestFilesRequest) -> Replies<v1::GuestFiles>
            = files::list_guest_files;
        fn get_guest_file(v1::GuestFilesRequest) -> Replies<v1::DataFrame> = files::get_guest_file;
    }
}

/// Adds the present names of the VMs to a result.
pub fn with_names(controller: &Controller, mut result: v1::BackupProgress) -> v1::BackupProgress {
    let state = controller.state();
    for backup in &mut result.backups {
        choice::describe(&state, backup);
    }
    result
}
