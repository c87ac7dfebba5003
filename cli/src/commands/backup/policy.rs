//! `bell backup policy …`.

use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use serde_json::json;

use super::{invalid_tz, retention, time_zone};
use crate::args::{BackupPolicyArgs, BackupPolicyCommand};
use crate::client::{BackupRecovery, Backups, Cluster};
use crate::commands::Session;
use crate::commands::access::require_version;
use crate::exit::{Exit, Failure, Subject};
use crate::output::{ToJson, backup as view, escape};

const LIST: &str = "`bell backup policy list` shows the policies";

pub async fn run(session: &Session<'_>, command: BackupPolicyCommand) -> Result<(), Failure> {
    match command {
        BackupPolicyCommand::Set(args) => set(session, *args).await,
        BackupPolicyCommand::List => {
            let all = all(&session.cluster()?).await?;
            let empty = "no policies yet; see `bell backup policy set --help`";
            session.output.table(&all.to_json(), &view::policies(&all), empty)
        }
        BackupPolicyCommand::Show { name } => {
            let missing =
                Failure::new(Exit::NotFound, format!("there is no policy `{}`", excerpt(&name)));
            let found =
                all(&session.cluster()?).await?.into_iter().find(|policy| policy.name == name);
            show(session, &found.ok_or(missing.remedy(LIST))?)
        }
        BackupPolicyCommand::Run { name } => {
            let request = v1::BackupPolicyRequest { name: name.clone() };
            let call =
                async |mut client: BackupRecovery| client.run_backup_policy(request.clone()).await;
            session
                .cluster()?
                .change(&format!("run policy {name}"), &Subject::Backup, call)
                .await?;
            session.output.result(&json!({ "begun": name }), || {
                escape(&format!(
                    "the run has begun; `bell backup policy show {name}` has its result"
                ))
            })
        }
        BackupPolicyCommand::Delete { name } => {
            let request = v1::BackupPolicyRequest { name: name.clone() };
            let call =
                async |mut client: Backups| client.delete_backup_policy(request.clone()).await;
            let what = format!("delete policy {name}");
            let deleted = session.cluster()?.change(&what, &Subject::Backup, call).await;
            deleted.map_err(|it| if it.exit == Exit::NotFound { it.remedy(LIST) } else { it })?;
            session.output.result(&json!({ "deleted": name }), || {
                format!("policy {} deleted; its backups stay", escape(&name))
            })
        }
    }
}

pub async fn all(cluster: &Cluster) -> Result<Vec<v1::BackupPolicy>, Failure> {
    let call = async |mut client: Backups| {
        client.list_backup_policies(v1::ListBackupPoliciesRequest {}).await
    };
    Ok(cluster.query("list the policies", &Subject::Backup, call).await?.policies)
}

async fn set(session: &Session<'_>, args: BackupPolicyArgs) -> Result<(), Failure> {
    let what = format!("set policy {}", args.name);
    // `time_zone` warns about an invalid `TZ`, and says which zone it uses instead.
    let is_zone_assumed = args.time_zone.is_none() && invalid_tz().is_none();
    let request = v1::BackupPolicy {
        name: args.name,
        repository: args.repo.repo.unwrap_or_default(),
        vms: args.vms,
        tags: args.tags,
        pools: args.pools,
        all_vms: args.all_vms,
        schedule: args.schedule,
        time_zone: time_zone(session, args.time_zone)?,
        keep: args.keep.retention(),
        bytes_per_s: args.bandwidth.unwrap_or(0),
        verify_schedule: args.verify_schedule.unwrap_or_default(),
        together: args.together,
        no_freeze: args.no_freeze,
        copy_to: args.copy_to.unwrap_or_default(),
        copy_keep: args.copy_keep,
        test_schedule: args.test_schedule.unwrap_or_default(),
        test_wait_s: args.agent_wait.unwrap_or(0),
        ..Default::default()
    };
    let are_used = !request.copy_to.is_empty() || !request.test_schedule.is_empty();
    require_version(&session.cluster()?, 3, "copies and restore tests", are_used).await?;
    let is_wide = request.all_vms || !request.pools.is_empty();
    require_version(&session.cluster()?, 4, "--all-vms and --pool", is_wide).await?;
    confirm_retention(session, &request, args.yes).await?;
    let call = async |mut client: Backups| client.set_backup_policy(request.clone()).await;
    let policy = session.cluster()?.change(&what, &Subject::Backup, call).await?;
    if is_zone_assumed {
        session.output.note(&format!(
            "the schedule uses this machine's time zone, {}; give --time-zone for another",
            escape(&request.time_zone)
        ));
    }
    show(session, &policy)
}

/// Warns, and asks on a terminal, if `new` replaces a policy that keeps more.
async fn confirm_retention(
    session: &Session<'_>,
    new: &v1::BackupPolicy,
    yes: bool,
) -> Result<(), Failure> {
    let existing = match all(&session.cluster()?).await {
        // Setting a policy does not need the permission to list them.
        Err(failure) if failure.exit == Exit::Forbidden => return Ok(()),
        existing => existing?,
    };
    let Some(old) = existing.iter().find(|policy| policy.name == new.name) else { return Ok(()) };
    let Some(warning) = retention::warning(old, new) else { return Ok(()) };
    session.output.warning(&warning);
    let instead =
        format!("give each rule that is to stay; see `bell backup policy show {}`", new.name);
    session.confirm_on_terminal(yes, "backup policy set", "Replace the policy?", &instead)
}

fn show(session: &Session<'_>, policy: &v1::BackupPolicy) -> Result<(), Failure> {
    session.output.result(&policy.to_json(), || view::policy(policy))?;
    if policy.covered.is_empty() {
        session.output.warning(&format!("Policy {} covers no VM at present.", policy.name));
    }
    Ok(())
}
