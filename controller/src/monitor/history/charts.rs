//! Answers the requests for the history of a VM or a node.

use std::sync::Arc;

use bellwether_core::State;
use bellwether_proto::v1;
use bellwether_types::text::excerpt;

use super::{Mark, Range, Subject, with_store};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::monitor::poll;
use crate::scope::Scope;

const MARKS_MAX: usize = 200;

pub async fn of_vm(
    controller: &Arc<Controller>,
    scope: &Scope,
    request: v1::VmHistoryRequest,
) -> Result<v1::UsageHistory, Error> {
    let id = scope.find_vm(&controller.state(), &request.vm)?.id;
    read(controller, scope, Subject::vm(id), &request.range, move |mark| mark.vm == id).await
}

pub async fn of_node(
    controller: &Arc<Controller>,
    scope: &Scope,
    request: v1::NodeHistoryRequest,
) -> Result<v1::UsageHistory, Error> {
    let id = controller.state().find_node(&request.node).map(|node| node.id);
    let id = id.ok_or_else(|| {
        let name = excerpt(&request.node);
        Error::not_found(format!("there is no node `{name}`; see `bell node list`"))
    })?;
    let concerns = move |mark: &Mark| mark.source == id || mark.destination == id;
    read(controller, scope, Subject::node(id), &request.range, concerns).await
}

fn range_of(word: &str) -> Result<Range, Error> {
    if word.is_empty() {
        return Ok(Range::Hour);
    }
    Range::from_word(word).ok_or_else(|| {
        Error::invalid(format!("`{}` is not a range; give hour, day or month", excerpt(word)))
    })
}

async fn read(
    controller: &Arc<Controller>,
    scope: &Scope,
    subject: Subject,
    range: &str,
    concerns: impl Fn(&Mark) -> bool + Send + 'static,
) -> Result<v1::UsageHistory, Error> {
    let (range, to_ms) = (range_of(range)?, controller.clock.now_ms());
    let from_ms = to_ms.saturating_sub(range.length_ms());
    let is_wanted = move |mark: &Mark| concerns(mark) && (from_ms..=to_ms).contains(&mark.at_ms);
    let read = with_store(controller, move |store| {
        (store.samples(subject, range, to_ms), store.marks(range, is_wanted))
    });
    let (samples, marks) = read.await?;
    let state = controller.state();
    let newest = marks.iter().rev().filter_map(|mark| describe(&state, scope, mark));
    let mut marks = Vec::from_iter(newest.take(MARKS_MAX));
    marks.reverse();
    Ok(v1::UsageHistory {
        samples: samples.iter().map(|(at_ms, sample)| sample.message(*at_ms)).collect(),
        from_ms,
        to_ms,
        step_ms: poll::interval_ms(&state).max(range.step_ms().into()),
        marks,
    })
}

/// Returns `None` if the VM was deleted, or the caller may not see it.
fn describe(state: &State, scope: &Scope, mark: &Mark) -> Option<v1::UsageMark> {
    let vm = state.vms.get(&mark.vm).filter(|vm| scope.sees(&vm.profile.pool))?;
    let name = |node| if scope.sees_nodes() { state.node_name(node) } else { String::new() };
    // After a recovery from a configuration backup, another task can have the same ID.
    let task = state.tasks.get(&mark.task).filter(|task| Mark::of(task) == Some(*mark));
    Some(v1::UsageMark {
        at_ms: mark.at_ms,
        kind: mark.kind.task_kind().as_str().into(),
        task: mark.task.0,
        has_task: task.is_some_and(|task| scope.sees(&task.pool)),
        vm: vm.spec.name.clone(),
        source: name(mark.source),
        destination: name(mark.destination),
    })
}
