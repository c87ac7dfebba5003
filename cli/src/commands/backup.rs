//! `bell backup …`.
//!
//! ```text
//! source      a repository, through the cluster or directly     secrets  key and credentials files
//! reader      reads the files of one backup                     export   writes them to this machine
//! repository  `bell backup repo`                                serve    serves them over NBD
//! policy      `bell backup policy`                              files    `bell backup files`
//! recovery    `bell backup copy` and `bell backup test`
//! ```

mod export;
mod files;
pub(super) mod policy;
mod reader;
mod recovery;
pub(super) mod repository;
pub(super) mod retention;
mod secrets;
mod serve;
mod source;

use bellwether_proto::v1;
use bellwether_types::size::describe;
use bellwether_types::text::shell_word;
use jiff::tz::TimeZone;
use tokio_stream::StreamExt;

use self::source::Source;
use super::work::{self, Follower, Interrupt, OnInterrupt, stream_failure};
use super::{Session, vm};
use crate::args::{
    BackupChoiceArgs, BackupCommand, BackupCreateArgs, BackupFilterArgs, BackupKeyCommand,
    BackupPruneArgs, BackupRestoreArgs, BackupSourceArgs,
};
use crate::client::Backups;
use crate::exit::{Exit, Failure, Subject};
use crate::output::{ToJson, backup as view, escape, local, now_ms};

pub async fn run(session: &Session<'_>, command: BackupCommand) -> Result<(), Failure> {
    match command {
        BackupCommand::Key(BackupKeyCommand::Generate { file }) => {
            secrets::generate_key(session, &file)
        }
        BackupCommand::Repo(command) => repository::run(session, command).await,
        BackupCommand::Policy(command) => policy::run(session, command).await,
        BackupCommand::Create(args) => create(session, args).await,
        BackupCommand::Cancel { vm } => cancel(session, vm).await,
        BackupCommand::Status => status(session).await,
        BackupCommand::List(args) => list(session, args).await,
        BackupCommand::Show { id, source } => show(session, &id, &source).await,
        BackupCommand::Verify(args) => verify(session, args).await,
        BackupCommand::Restore(args) => restore(session, args).await,
        BackupCommand::Test(args) => recovery::test(session, args).await,
        BackupCommand::Copy(args) => recovery::copy(session, args).await,
        BackupCommand::Files(command) => files::run(session, command).await,
        BackupCommand::Export(args) => export::run(session, args).await,
        BackupCommand::Serve(args) => serve::run(session, args).await,
        BackupCommand::Prune(args) => prune(session, args).await,
        BackupCommand::Delete { id, repo, yes } => delete(session, id, repo.repo, yes).await,
    }
}

async fn create(session: &Session<'_>, args: BackupCreateArgs) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    let vms = vm::names(&cluster, "back up", args.vms, args.tags).await?;
    let what = format!("back up {}", vms.join(", "));
    // With `--no-wait` alone, leave `keep_running` unset, as earlier releases did. The reply then has no task ID.
    let keep_running = session.global.detach || !session.global.no_wait;
    let request = v1::CreateBackupRequest {
        repository: args.repo.repo.unwrap_or_default(),
        vms,
        no_freeze: args.no_freeze,
        require_freeze: args.require_freeze,
        compare: args.compare,
        bytes_per_s: args.bandwidth.unwrap_or(0),
        detach: session.global.no_wait,
        keep_running,
    };
    let call = async |mut client: Backups| client.create_backup(request.clone()).await;
    let mut replies = cluster.change(&what, &Subject::Backup, call).await?;
    let result = if keep_running {
        work::follow(session, &cluster, &what, &Subject::Backup, replies).await?
    } else {
        cancellable(session, &what, async {
            let mut last = v1::BackupProgress::default();
            while let Some(progress) = replies.next().await {
                last = progress.map_err(|it| stream_failure(&what, &Subject::Backup, &it))?;
            }
            Ok(last)
        })
        .await?
    };
    // With `--no-wait`, report only that the backup has begun. Do the same if an older controller has treated
    // `--detach` as `--no-wait`, and so has returned no backups.
    if !keep_running || (request.detach && result.backups.is_empty()) {
        let text = "the backup has begun; `bell backup status` shows its progress";
        return report(session, &result, || text.to_owned());
    }
    report(session, &result, || summary("backup", &result))?;
    for backup in &result.backups {
        if !backup.consistency_note.is_empty() && !request.no_freeze {
            let vm = &backup.vm;
            let note = &backup.consistency_note;
            session.output.warning(&format!("VM {vm} was not frozen: {note}"));
        }
    }
    Ok(())
}

async fn cancel(session: &Session<'_>, vm: String) -> Result<(), Failure> {
    let request = v1::CancelBackupRequest { vm: vm.clone() };
    let call = async |mut client: Backups| client.cancel_backup(request.clone()).await;
    let what = format!("cancel the backup of {vm}");
    session.cluster()?.change(&what, &Subject::Backup, call).await.map_err(|it| match it.exit {
        Exit::NotFound | Exit::Conflict => it.remedy("`bell backup status` shows what is running"),
        _ => it,
    })?;
    let json = serde_json::json!({ "cancelled": vm });
    session.output.result(&json, || escape(&format!("the backup of {vm} is cancelled")))
}

async fn status(session: &Session<'_>) -> Result<(), Failure> {
    let call =
        async |mut client: Backups| client.get_backup_status(v1::BackupStatusRequest {}).await;
    let status = session.cluster()?.query("show the backup status", &Subject::Backup, call).await?;
    session.output.table(&status.to_json(), &view::status(&status.vms, now_ms()), "no VMs yet")?;
    let warn = |what: &str, applies: fn(&&v1::VmBackupStatus) -> bool| {
        let names = Vec::from_iter(status.vms.iter().filter(applies).map(|it| it.vm.as_str()));
        if !names.is_empty() {
            let count = names.len();
            let all = status.vms.len();
            let names = bellwether_types::text::shorten(&names.join(", "), 400);
            session.output.warning(&format!("VMs {what} ({count} of {all}): {names}"));
        }
    };
    warn("without a backup", |it| it.last_at_ms == 0);
    warn("whose backups are not in order", |it| it.last_at_ms != 0 && it.state == "not_ready");
    Ok(())
}

async fn list(session: &Session<'_>, args: BackupFilterArgs) -> Result<(), Failure> {
    let source = Source::open(session, &args.source)?;
    let vm = args.vm.unwrap_or_default();
    let (backups, failure) = source.list(session, &vm).await?;
    if failure.is_none() || !backups.is_empty() {
        let empty = if vm.is_empty() {
            "no backups yet; see `bell backup create --help`".to_owned()
        } else {
            escape(&format!("no backups of {vm}"))
        };
        session.output.table(&backups.to_json(), &view::backups(&backups), &empty)?;
    }
    failure.map_or(Ok(()), Err)
}

async fn show(session: &Session<'_>, id: &str, source: &BackupSourceArgs) -> Result<(), Failure> {
    let (backups, failure) = Source::open(session, source)?.list(session, "").await?;
    let Some(backup) = backups.iter().find(|backup| backup.id == id) else {
        let missing = Failure::new(Exit::NotFound, format!("there is no backup `{id}`"));
        return Err(failure.unwrap_or(missing.remedy("`bell backup list` shows the backups")));
    };
    session.output.result(&backup.to_json(), || view::backup(backup, now_ms()))
}

async fn verify(session: &Session<'_>, args: BackupFilterArgs) -> Result<(), Failure> {
    const WHAT: &str = "verify the backups";
    let source = Source::open(session, &args.source)?;
    let updates = source.verify(session, WHAT, args.vm.unwrap_or_default()).await?;
    let describe_error = |status: &_| source.failure(WHAT, status);
    let mut follower = Follower::new(session, source.cluster(), WHAT, &Subject::Backup, updates);
    follower.describe_error = Some(&describe_error);
    let result = follower.result(OnInterrupt::Cancel).await?;
    let shown = report(session, &result, || summary("verify", &result));
    check_damage(&result).and(shown)
}

pub(super) fn check_damage(result: &v1::BackupProgress) -> Result<(), Failure> {
    if result.damaged.is_empty() {
        return Ok(());
    }
    let message = format!("{} cannot be restored", count(result.damaged.len() as u64));
    Err(Failure::new(Exit::Refused, message).remedy(
        "check the repository's storage, and back up the affected VMs again with `bell backup create VM --compare`",
    ))
}

async fn restore(session: &Session<'_>, args: BackupRestoreArgs) -> Result<(), Failure> {
    let what = format!("restore {}", args.choice.vm);
    let request = v1::RestoreBackupRequest {
        choice: Some(choice(&args.choice, args.repo.repo)),
        name: args.name.clone().unwrap_or_default(),
        storage: args.storage.unwrap_or_default(),
        start: args.start,
        copy_first: args.copy_first,
        replace: args.replace,
        no_nics: args.no_nics,
        keep_running: true,
        detach: session.global.detach,
    };
    let is_instant = args.start && !args.copy_first;
    let call = async |mut client: Backups| client.restore_backup(request.clone()).await;
    let cluster = session.cluster()?;
    let updates = work::updates(cluster.change(&what, &Subject::Backup, call).await?);
    let mut follower = Follower::new(session, Some(&cluster), &what, &Subject::Backup, updates);
    follower.is_enough = |update| update.backup.as_ref().is_some_and(|it| !it.vm_id.is_empty());
    let mut result: v1::BackupProgress = follower.result(OnInterrupt::Cancel).await?;
    if !result.done && !session.global.no_wait {
        if is_instant {
            session.output.note("the VM is starting; its disks are restored in the background");
        }
        let left = Failure::new(Exit::Unknown, "stopped waiting; the restore continues")
            .remedy("`bell backup status` shows its progress");
        follower.is_enough = |_| false;
        result = follower.result(OnInterrupt::Leave(left)).await?;
    }
    let backup = result.backups.first();
    let reported = Some(&result.vm_name).filter(|name| !name.is_empty());
    let name =
        reported.or(args.name.as_ref()).or(backup.map(|it| &it.vm)).unwrap_or(&args.choice.vm);
    let from = origin(&result);
    let outcome = match (result.done, args.start) {
        (false, _) => "is starting; `bell backup status` shows the progress of its restore".into(),
        (true, true) => format!("restored{from}, and started"),
        (true, false) => format!("restored{from}; it is stopped"),
    };
    report(session, &result, || escape(&format!("VM {name} {outcome}")))
}

async fn prune(session: &Session<'_>, args: BackupPruneArgs) -> Result<(), Failure> {
    const WHAT: &str = "prune the backups";
    let keep = args.keep.retention();
    let has_calendar = keep.is_some_and(|it| it.hourly | it.daily | it.weekly | it.monthly != 0);
    let request = v1::PruneBackupsRequest {
        repository: args.repo.repo.unwrap_or_default(),
        vm: args.vm.unwrap_or_default(),
        keep,
        time_zone: if has_calendar { time_zone(session, args.time_zone)? } else { String::new() },
        dry_run: args.dry_run,
        release_pins_of: args.release_pins_of.unwrap_or_default(),
        keep_running: true,
        detach: session.global.detach,
    };
    if keep.is_none() {
        session.output.note("no --keep option is above 0, so no backup is deleted");
    }
    let call = async |mut client: Backups| client.prune_backups(request.clone()).await;
    let cluster = session.cluster()?;
    let replies = cluster.change(WHAT, &Subject::Backup, call).await?;
    let result = work::follow(session, &cluster, WHAT, &Subject::Backup, replies).await?;
    report(session, &result, || pruned(&result, args.dry_run))
}

fn pruned(result: &v1::BackupProgress, is_dry_run: bool) -> String {
    let deleted = count(result.backup_count);
    let freed = describe(result.freed_bytes);
    let summary = if is_dry_run {
        format!("{deleted} would be deleted; nothing was changed")
    } else {
        format!("{deleted} deleted, {freed} freed")
    };
    if result.backups.is_empty() {
        summary
    } else {
        format!("{}\n{summary}", view::backups(&result.backups).render(None))
    }
}

/// The text for the result of a task with this `operation`.
pub(super) fn summary(operation: &str, result: &v1::BackupProgress) -> String {
    match operation {
        "backup" => result.backups.iter().map(view::created).collect(),
        "verify" if result.damaged.is_empty() => {
            format!("{} verified; no damage found", count(result.backup_count))
        }
        "verify" => view::damage(&result.damaged).render(None),
        "restore-backup" => escape(&format!("VM {} restored{}", result.vm_name, origin(result))),
        "test-restore" => escape(&format!("the restore test{} passed", origin(result))),
        "copy-backups" => recovery::copied(result),
        _ => pruned(result, false),
    }
}

/// Describes the source backup, for the text that follows "restored".
fn origin(result: &v1::BackupProgress) -> String {
    let from = |it: &v1::Backup| format!(" from backup {} of {}", it.id, local(it.at_ms));
    result.backups.first().map(from).unwrap_or_default()
}

async fn delete(
    session: &Session<'_>,
    id: String,
    repository: Option<String>,
    yes: bool,
) -> Result<(), Failure> {
    let option = repository.as_ref().map(|name| format!(" --repo {}", shell_word(name)));
    let option = option.unwrap_or_default();
    let command = format!("backup delete {id}{option}");
    let question = format!("Delete backup {id}?");
    session.confirm(yes, &command, &question, &format!("`bell backup show {id}` describes it"))?;
    let what = format!("delete backup {id}");
    let repository = repository.unwrap_or_default();
    let request = v1::BackupChoice {
        repository,
        id: id.clone(),
        keep_running: true,
        detach: session.global.detach,
        ..Default::default()
    };
    let call = async |mut client: Backups| client.delete_backup(request.clone()).await;
    let cluster = session.cluster()?;
    let replies = cluster.change(&what, &Subject::Backup, call).await?;
    let result = work::follow(session, &cluster, &what, &Subject::Backup, replies).await?;
    report(session, &result, || {
        format!("backup {id} deleted, {} freed", describe(result.freed_bytes))
    })
}

fn choice(args: &BackupChoiceArgs, repository: Option<String>) -> v1::BackupChoice {
    v1::BackupChoice {
        repository: repository.unwrap_or_default(),
        vm: args.vm.clone(),
        id: args.id.clone().unwrap_or_default(),
        at_ms: args.at.unwrap_or(0),
        ..Default::default()
    }
}

/// The given time zone, or this machine's.
fn time_zone(session: &Session<'_>, given: Option<String>) -> Result<String, Failure> {
    if let Some(name) = given {
        return Ok(name);
    }
    if let Some(value) = invalid_tz() {
        session.output.warning(&format!(
            "The variable TZ is `{value}`, which is not a known time zone, so UTC is used. Correct it, or give \
             --time-zone."
        ));
    }
    let own = TimeZone::system();
    match own.iana_name() {
        Some(name) => Ok(name.to_owned()),
        // A machine without a valid time zone setting runs in UTC.
        None if own.is_unknown() => Ok("UTC".to_owned()),
        None => Err(Failure::usage("this machine's time zone has no name")
            .remedy("add --time-zone, such as --time-zone Europe/Berlin")),
    }
}

/// The value of the variable `TZ`, if it names no known time zone.
fn invalid_tz() -> Option<String> {
    let value = std::env::var_os("TZ")?;
    if TimeZone::system().is_unknown() { Some(value.to_string_lossy().into_owned()) } else { None }
}

fn count(backups: u64) -> String {
    format!("{backups} backup{}", if backups == 1 { "" } else { "s" })
}

/// Runs work that is not a cluster task. A signal or `--timeout` cancels the work by dropping its future.
async fn cancellable<T>(
    session: &Session<'_>,
    what: &str,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let mut interrupt = Interrupt::new(session)?;
    tokio::select! {
        result = work => result,
        exit = interrupt.wait() => Err(work::cancelled(what, exit)),
    }
}

fn report(
    session: &Session<'_>,
    result: &v1::BackupProgress,
    text: impl FnOnce() -> String,
) -> Result<(), Failure> {
    let shown = session.output.result(&result.to_json(), text);
    result.notes.iter().for_each(|note| session.output.warning(note));
    shown
}
