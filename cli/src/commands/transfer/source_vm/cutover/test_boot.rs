//! Boots a clone of each warm copy.

use bellwether_proto::v1;

use crate::args::CutoverArgs;
use crate::client::{Cluster, Transfers};
use crate::commands::Session;
use crate::commands::transfer::source_vm::run;
use crate::commands::transfer::source_vm::wave::{self, Action, Planned};
use crate::commands::vm::batch::Report;
use crate::exit::{Exit, Failure, Subject};

const TEST: Action = Action { command: "cutover", noun: "test", doing: "testing", done: "tested" };

pub async fn test_all(
    session: &Session<'_>,
    cluster: &Cluster,
    args: &CutoverArgs,
    imports: &[v1::WarmImport],
) -> Result<(), Failure> {
    let mut vms = Vec::new();
    for import in imports {
        let request = v1::WarmTestRequest {
            name: import.name.clone(),
            wait_s: args.test.agent_wait.unwrap_or_default(),
            keep_s: args.test.keep.unwrap_or_default(),
            convert: args.convert,
            detach: session.global.detach,
        };
        let mut vm = Planned::new(String::new(), request);
        vm.plan.name.clone_from(&import.name);
        vm.plan.blockers.extend(super::why_not_ready(import));
        vms.push(vm);
    }
    wave::approve(session, TEST, args.yes, &mut vms)?;
    run::each(session, cluster, TEST, &vms, async |vm| test_one(session, cluster, vm).await).await
}

async fn test_one(
    session: &Session<'_>,
    cluster: &Cluster,
    vm: &Planned<v1::WarmTestRequest>,
) -> Report {
    match boot(session, cluster, &vm.work).await {
        Ok(done) if session.global.detach => {
            run::conclude(session, cluster, TEST, vm, Ok(done)).await
        }
        Ok(done) => {
            for note in &done.notes {
                session.output.warning(&format!("{}: {note}", vm.label()));
            }
            run::report(vm, &done, "passed; its guest agent has answered", None)
        }
        Err(failure) if failure.exit == Exit::Unknown => run::failed(TEST, vm, failure),
        Err(failure) => run::report(vm, &Default::default(), "not passed", Some(failure)),
    }
}

async fn boot(
    session: &Session<'_>,
    cluster: &Cluster,
    request: &v1::WarmTestRequest,
) -> Result<v1::WorkProgress, Failure> {
    let what = format!("test VM {}", request.name);
    let call = async |mut client: Transfers| client.test_warm_import(request.clone()).await;
    let stream = cluster.change(&what, &Subject::Cluster, call).await?;
    run::follow_request(session, cluster, &what, stream).await
}
