//! `bell backup copy` and `bell backup test`.

use bellwether_proto::v1;

use super::{check_damage, choice, count, report, summary};
use crate::args::{BackupCopyArgs, BackupTestArgs};
use crate::client::BackupRecovery;
use crate::commands::{Session, work};
use crate::exit::{Failure, Subject};
use crate::output::backup as view;

pub async fn copy(session: &Session<'_>, args: BackupCopyArgs) -> Result<(), Failure> {
    let what = format!("copy the backups to {}", args.to);
    let cluster = session.cluster()?;
    let request = v1::CopyBackupsRequest {
        from: args.from,
        to: args.to,
        vm: args.vm.unwrap_or_default(),
        bytes_per_s: args.bandwidth.unwrap_or(0),
        keep_running: true,
        detach: session.global.detach,
    };
    let call = async |mut client: BackupRecovery| client.copy_backups(request.clone()).await;
    let replies = cluster.change(&what, &Subject::Backup, call).await?;
    let result = work::follow(session, &cluster, &what, &Subject::Backup, replies).await?;
    let shown = report(session, &result, || copied(&result));
    check_damage(&result).and(shown)
}

pub fn copied(result: &v1::BackupProgress) -> String {
    let mut tables = String::new();
    if !result.backups.is_empty() {
        tables += &view::backups(&result.backups).render(None);
        tables.push('\n');
    }
    if !result.damaged.is_empty() {
        tables += &view::damage(&result.damaged).render(None);
        tables.push('\n');
    }
    if tables.is_empty() {
        return "no backup is missing".into();
    }
    format!("{tables}{} copied", count(result.backup_count))
}

pub async fn test(session: &Session<'_>, args: BackupTestArgs) -> Result<(), Failure> {
    let what = format!("complete the restore test of {}", args.choice.vm);
    let cluster = session.cluster()?;
    let request = v1::TestRestoreRequest {
        choice: Some(choice(&args.choice, args.repo.repo)),
        wait_s: args.agent_wait.unwrap_or(0),
        keep_running: true,
        detach: session.global.detach,
    };
    let call = async |mut client: BackupRecovery| client.test_restore(request.clone()).await;
    let replies = cluster.change(&what, &Subject::Backup, call).await?;
    let result = work::follow(session, &cluster, &what, &Subject::Backup, replies).await?;
    report(session, &result, || summary("test-restore", &result))
}
