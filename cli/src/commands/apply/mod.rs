//! `bell apply`: reads a file, compares it with the cluster, and carries out the differences in order.

mod devices;
mod file;
mod handover;
mod ignored;
mod networks;
mod policies;
mod preflight;
mod step;
mod translate;
mod vms;

use bellwether_types::text::shell_word;
use serde_json::json;

use self::ignored::Ignored;
use self::step::Step;
use super::{Session, network};
use crate::args::ApplyArgs;
use crate::client::Cluster;
use crate::exit::Failure;

pub async fn run(session: &Session<'_>, args: ApplyArgs) -> Result<(), Failure> {
    if session.global.no_wait {
        let remedy = format!("omit {}", session.global.no_wait_flag());
        return Err(Failure::usage("`bell apply` waits for each step").remedy(remedy));
    }
    let wanted = file::read(&args.file)?;
    let cluster = session.cluster()?;
    let mut notes = policies::time_zone_notes(&wanted);
    let mut ignored = Ignored::default();
    let mut warnings = policies::absent_vm_warnings(&wanted);
    let steps = plan(&cluster, &wanted, args.dry_run, &mut ignored, &mut warnings).await?;
    notes.extend(ignored.notes());
    notes.iter().for_each(|note| session.output.note(note));
    warnings.extend(steps.iter().filter_map(|step| step.pruning.clone()));
    for warning in warnings {
        session.output.warning(&warning);
    }
    let listing = steps.iter().map(Step::describe).collect::<Vec<_>>().join("\n");
    let changes: Vec<_> = steps.iter().map(Step::to_json).collect();
    let json = json!({ "dry_run": args.dry_run, "changes": changes, "ignored": ignored.to_json() });
    if steps.is_empty() {
        let except = if ignored.is_empty() { "" } else { ", except perhaps in the ignored keys" };
        return session
            .output
            .result(&json, || format!("The cluster already matches the file{except}."));
    }
    if args.dry_run {
        return session.output.result(&json, || format!("{listing}\n\nNothing was changed."));
    }
    session.output.note(&format!("{listing}\n"));
    confirm(session, &args, &steps)?;
    let count = steps.len();
    let handovers = handover::list(&steps);
    for (done, step) in steps.into_iter().enumerate() {
        let title = step.title();
        let mut has_changed = false;
        let carried_out = async {
            session.signals.check()?;
            session.output.note(&format!("[{}/{count}] {title}", done + 1));
            step.carry_out(session, &cluster, &mut has_changed).await
        }
        .await;
        if let Err(failure) = carried_out {
            let part = if has_changed {
                format!(", and \"{title}\" was made in part")
            } else {
                String::new()
            };
            let progress = format!(
                "{done} of {count} changes were made{part}; applying the file again makes the rest"
            );
            let unfinished = handover::unfinished(&cluster, &handovers, done).await;
            return Err(failure.details([progress]).details(unfinished));
        }
    }
    let plural = if count == 1 { "" } else { "s" };
    session.output.result(&json, || format!("Made {count} change{plural}."))
}

fn confirm(session: &Session<'_>, args: &ApplyArgs, steps: &[Step]) -> Result<(), Failure> {
    let command = format!("apply -f {}", shell_word(&args.file));
    let instead = "`--dry-run` only shows the changes";
    if steps.iter().any(|step| step.is_disruptive) {
        let question = "The changes marked with ! delete or stop something. Continue?";
        return session.confirm(args.yes, &command, question, instead);
    }
    if steps.iter().any(|step| step.pruning.is_some()) {
        let question = "A policy will keep fewer backups. Continue?";
        return session.confirm_on_terminal(args.yes, &command, question, instead);
    }
    Ok(())
}

async fn plan(
    cluster: &Cluster,
    wanted: &file::Wanted,
    is_dry_run: bool,
    ignored: &mut Ignored,
    warnings: &mut Vec<String>,
) -> Result<Vec<Step>, Failure> {
    let existing = if wanted.networks.is_empty() && !wanted.names_a_network() {
        Vec::new()
    } else {
        network::all(cluster).await?
    };
    let mut steps = Vec::new();
    for network in &wanted.networks {
        steps.extend(networks::plan(network, &existing)?);
        networks::check_exceptions(network, wanted, &existing)?;
    }
    networks::check_version(cluster, &steps).await?;
    steps.extend(vms::plan(cluster, wanted, &existing, ignored, warnings).await?);
    steps.extend(policies::plan(cluster, wanted).await?);
    preflight::check(cluster, wanted, &steps).await?;
    preflight::check_deletions(cluster, wanted, &steps, is_dry_run).await?;
    preflight::check_ready(cluster, &steps).await?;
    // The sort is stable, so VMs stay in dependency order.
    steps.sort_by_key(|step| step.work.phase());
    handover::order(steps)
}
