//! Discards warm copies, and removes their dirty bitmaps from the sources.

use bellwether_proto::v1;

use super::plan::{Cutover, Given, new_cutover};
use crate::client::Cluster;
use crate::commands::Session;
use crate::commands::transfer::source_vm::wave::{self, Action, Planned};
use crate::commands::transfer::source_vm::{run, warm};
use crate::commands::vm::batch::Report;
use crate::commands::work::cancel_task;
use crate::exit::{Exit, Failure};

const DISCARD: Action =
    Action { command: "cutover", noun: "discard", doing: "discarding", done: "discarded" };

pub async fn discard_all(
    session: &Session<'_>,
    cluster: &Cluster,
    given: &Given<'_>,
    imports: Vec<v1::WarmImport>,
) -> Result<(), Failure> {
    let mut vms = Vec::new();
    for import in imports {
        let mut vm = new_cutover(given, import);
        // The description is needed only to find the bitmaps.
        vm.read_description(given);
        vm.plan.blockers.clear();
        if vm.work.import.busy_task != 0 {
            vm.plan.blockers.extend(super::why_not_ready(&vm.work.import));
        }
        vms.push(vm);
    }
    wave::approve(session, DISCARD, given.args.yes, &mut vms)?;
    let names = Vec::from_iter(vms.iter().map(Planned::label)).join(", ");
    let question = format!("Delete the copies of {names}?");
    session.confirm(
        given.args.yes,
        "vm cutover --discard …",
        &question,
        "`--list` only shows them",
    )?;
    run::each(session, cluster, DISCARD, &vms, async |vm| discard(session, cluster, vm).await).await
}

async fn discard(session: &Session<'_>, cluster: &Cluster, vm: &Planned<Cutover>) -> Report {
    let Cutover { import, source, .. } = &vm.work;
    match cancel_task(cluster, import.task).await {
        Ok(task) if task.outcome == "done" => {
            let failure = Failure::new(Exit::Conflict, "it was cut over meanwhile");
            run::failed(DISCARD, vm, failure)
        }
        Ok(_) => {
            warm::remove_bitmaps(session, source, import.marks.clone()).await;
            let done = v1::WorkProgress { task: import.task, ..Default::default() };
            run::report(vm, &done, DISCARD.done, None)
        }
        Err(failure) => run::failed(DISCARD, vm, failure),
    }
}
