//! Starts a recovered VM, and waits until it is healthy.

use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::vm::profile::{Edit, Profile};
use bellwether_core::{Desired, Outcome, Place, State, TaskKind};
use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use bellwether_types::{Epoch, TaskId, VmId};
use tokio::time::{Instant, timeout};

use crate::base::commit::{commit, refusal};
use crate::base::controller::Controller;
use crate::base::error::{Error, in_field};

const TIMEOUT_S_DEFAULT: u64 = 300;
const TIMEOUT_S_MAX: u64 = 86_400;
/// Guest reports are not replicated, so they cause no state change and must be polled.
const GUEST_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, PartialEq, Eq, Debug)]
enum Condition {
    Started,
    Heartbeat,
    Value(String, String),
}

/// The health check that a VM must pass before the next tier starts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Gate {
    condition: Condition,
    timeout_s: u64,
}

#[derive(PartialEq, Eq, Debug)]
enum GateResult {
    Passed,
    Waiting(String),
    Failed(String),
}

impl Gate {
    pub fn parse(text: &str, timeout_s: u64) -> Result<Self, Error> {
        let condition = match (text, text.split_once('=')) {
            ("" | "started", _) => Condition::Started,
            ("heartbeat", _) => Condition::Heartbeat,
            (_, Some((key, value))) => {
                let set_values = [(key.to_owned(), value.to_owned())].into();
                Profile::default()
                    .edited(Edit { set_values, ..Edit::default() })
                    .map_err(refusal)
                    .map_err(in_field("gate"))?;
                Condition::Value(key.into(), value.into())
            }
            _ => {
                return Err(Error::invalid(format!(
                    "`{}` is not a gate; give started, heartbeat or KEY=VALUE",
                    excerpt(text)
                ))
                .with_field("gate"));
            }
        };
        match timeout_s {
            0 => Ok(Self { condition, timeout_s: TIMEOUT_S_DEFAULT }),
            1..=TIMEOUT_S_MAX => Ok(Self { condition, timeout_s }),
            _ => Err(Error::invalid("a gate's timeout can be at most a day")
                .with_field("gate_timeout_s")),
        }
    }

    /// Waits until the VM passes the gate. Fails at once if the task `start` fails.
    pub async fn pass(
        &self,
        controller: &Controller,
        id: VmId,
        start: Option<TaskId>,
    ) -> Result<(), Error> {
        let (since, mut states) = (Instant::now(), controller.raft.watch_state());
        loop {
            let guest = controller.inventory.lock().guests.get(&id).cloned();
            let verdict = self.judge(&controller.state(), id, start, guest.as_ref());
            match verdict {
                GateResult::Passed => return Ok(()),
                GateResult::Failed(why) => return Err(Error::refused(why)),
                GateResult::Waiting(why) if since.elapsed().as_secs() >= self.timeout_s => {
                    let text = format!("it did not pass its gate in {} s: {why}", self.timeout_s);
                    return Err(Error::refused(text));
                }
                GateResult::Waiting(_) => {}
            }
            if matches!(timeout(GUEST_INTERVAL, states.changed()).await, Ok(Err(_))) {
                return Err(Error::aborted("this controller is stopping"));
            }
        }
    }

    fn judge(
        &self,
        state: &State,
        id: VmId,
        start: Option<TaskId>,
        guest: Option<&(Epoch, v1::GuestInfo)>,
    ) -> GateResult {
        let Some(vm) = state.vms.get(&id) else {
            return GateResult::Failed("it was deleted".into());
        };
        let start = start.and_then(|task| state.tasks.get(&task)?.outcome.as_ref());
        if let Some(Err(error)) = start {
            return GateResult::Failed(format!("its start failed: {error}"));
        }
        let runner = if state.is_up(id) { vm.place.runner() } else { None };
        let Some(runner) = runner else {
            return match (&vm.halted, &vm.pending) {
                (Some(why), _) => GateResult::Failed(why.clone()),
                _ if vm.desired != Desired::Running => GateResult::Failed("it has stopped".into()),
                (_, Some(why)) => GateResult::Waiting(format!("it is not running: {why}")),
                _ => GateResult::Waiting("it is not running".into()),
            };
        };
        // Ignore a guest agent's report from another epoch, because it describes an earlier run of the VM.
        let guest = guest.filter(|(epoch, _)| *epoch == runner.epoch).map(|(_, info)| info);
        match (&self.condition, guest.filter(|info| info.heartbeat == "ok")) {
            (Condition::Started, _) | (Condition::Heartbeat, Some(_)) => GateResult::Passed,
            (_, None) => GateResult::Waiting("its guest agent does not answer".into()),
            (Condition::Value(key, wanted), Some(info)) => match info.values.get(key) {
                Some(value) if value == wanted => GateResult::Passed,
                Some(value) => GateResult::Waiting(format!(
                    "the guest reports {key}={}, not {key}={wanted}",
                    excerpt(value)
                )),
                None => GateResult::Waiting(format!("the guest does not report {key}")),
            },
        }
    }
}

/// Starts a VM unless the cluster already wants it to run, and returns the task.
pub async fn start(controller: &Controller, vm: VmId, by: &str) -> Result<Option<TaskId>, Error> {
    let kind = match controller.state().vms.get(&vm) {
        Some(vm) if vm.desired == Desired::Running && vm.halted.is_none() => return Ok(None),
        Some(vm) if matches!(vm.place, Place::Sealed { .. }) => TaskKind::Restore,
        _ => TaskKind::Start,
    };
    let request = TaskRequest { vm, kind, node: None, by: by.into() };
    match commit(controller, Change::BeginTask(request)).await? {
        Outcome::Task(task) => Ok(Some(task)),
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use bellwether_core::Runner;
    use bellwether_types::{BootId, NodeId};
    use uuid::Uuid;

    use super::super::fixtures::{id, vm};
    use super::*;

    fn judge(gate: &str, state: &State, guest: Option<(u64, &str, &str)>) -> GateResult {
        let guest = guest.map(|(epoch, heartbeat, db)| {
            let (heartbeat, values) = (heartbeat.into(), [("db".into(), db.into())].into());
            (Epoch(epoch), v1::GuestInfo { heartbeat, values, ..Default::default() })
        });
        Gate::parse(gate, 0).unwrap().judge(state, id(1), None, guest.as_ref())
    }

    #[test]
    fn malformed_gates_are_refused() {
        for (text, timeout_s) in [("ready", 0), ("=up", 0), ("a b=c", 0), ("started", u64::MAX)] {
            assert!(Gate::parse(text, timeout_s).is_err(), "{text}");
        }
        assert_eq!(Gate::parse("", 0).unwrap(), Gate::parse("started", 300).unwrap());
    }

    #[test]
    fn a_vm_that_nothing_will_start_fails_without_waiting() {
        let (mut state, mut db) = (State::default(), vm(1, "db"));
        assert_eq!(judge("", &state, None), GateResult::Failed("it was deleted".into()));
        state.vms.insert(db.id, db.clone());
        assert_eq!(judge("", &state, None), GateResult::Failed("it has stopped".into()));
        (db.desired, db.pending) = (Desired::Running, Some("no memory".into()));
        state.vms.insert(db.id, db);
        let waiting = GateResult::Waiting("it is not running: no memory".into());
        assert_eq!(judge("", &state, None), waiting);
    }

    #[test]
    fn a_health_gate_passes_only_on_a_live_report_from_the_current_epoch() {
        let (mut state, mut db) = (State::default(), vm(1, "db"));
        let boot_id = BootId::from_uuid(Uuid::from_u128(1));
        db.place = Place::Runner(Runner { node: NodeId(1), epoch: Epoch(2), boot_id });
        state.vms.insert(db.id, db);
        for (gate, guest, passes) in [
            ("started", None, true),
            ("heartbeat", None, false),
            ("heartbeat", Some((1, "ok", "up")), false),
            ("heartbeat", Some((2, "ok", "")), true),
            ("db=up", Some((2, "lost", "up")), false),
            ("db=up", Some((2, "ok", "starting")), false),
            ("web=up", Some((2, "ok", "up")), false),
            ("db=up", Some((2, "ok", "up")), true),
        ] {
            assert_eq!(
                judge(gate, &state, guest) == GateResult::Passed,
                passes,
                "{gate} {guest:?}"
            );
        }
    }
}
