//! Tracks the work that this leader is carrying out, and checks new work against the *exclusion table*, which lists the
//! operations that conflict with each other.

use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::tasks::exclusion::{LocalWork, Obstacle, Rule};
use bellwether_core::tasks::work::{Operation, Target, Work, WorkChange};
use bellwether_core::{Outcome, State, version};
use bellwether_types::TaskId;
use parking_lot::Mutex;

use super::run::{Begun, Record, Run};
use crate::log::Cause::{Aborted, Refused};
use crate::log::{Log, commit, first, until_true};

/// How long new work waits for conflicting work that is already ending.
const ENDING_WAIT_MAX: Duration = Duration::from_secs(10);

/// The description of a task that is about to begin.
#[derive(Default)]
pub struct Begin {
    /// A noun phrase, such as "clone of VM a as b".
    pub subject: String,
    /// The pool whose users may see the task; empty for none.
    pub pool: String,
    pub targets: Vec<Target>,
    /// The encoded request for the next leader, with IDs in place of names.
    pub request: Vec<u8>,
}

/// The tasks that this leader is carrying out. `T` is a [`Run`], with whatever else its job needs.
pub struct Running<T> {
    tasks: Mutex<Vec<Arc<T>>>,
    reserved: Mutex<Vec<Weak<LocalWork>>>,
    /// A lock that is held from the check for conflicting work until the new work's targets are registered.
    admission: Mutex<()>,
}

impl<T> Default for Running<T> {
    fn default() -> Self {
        Self { tasks: Mutex::default(), reserved: Mutex::default(), admission: Mutex::default() }
    }
}

/// Keeps tasks that conflict with a request from beginning. Hold it until the request has committed its change.
#[must_use]
pub struct Reservation {
    _outline: Arc<LocalWork>,
}

fn refused<L: Log>(obstacle: &Obstacle) -> L::Error {
    Refused.of::<L>(obstacle.message())
}

/// Copies only those fields of a task that the check for conflicts needs.
fn outline(task: Option<TaskId>, subject: String, work: &Work) -> LocalWork {
    let work = Work {
        key: work.key.clone(),
        operation: work.operation,
        targets: work.targets.clone(),
        is_committed: work.is_committed,
        ..Work::default()
    };
    LocalWork { task, subject, work }
}

impl<L: Log, T: Deref<Target = Run<L>>> Running<T> {
    /// Registers a task. Until it is removed, the supervisor does not treat it as orphaned.
    pub fn add(&self, task: &Arc<T>) {
        self.tasks.lock().push(Arc::clone(task));
    }

    pub fn remove(&self, task: &Arc<T>) {
        self.tasks.lock().retain(|it| !Arc::ptr_eq(it, task));
        task.is_over.update(|is_over| *is_over = true);
    }

    pub fn find(&self, is_it: impl Fn(&Work) -> bool) -> Option<Arc<T>> {
        self.tasks.lock().iter().find(|task| task.read(&is_it)).cloned()
    }

    pub fn with_id(&self, id: TaskId) -> Option<Arc<T>> {
        self.tasks.lock().iter().find(|task| task.id() == Some(id)).cloned()
    }

    /// Whether any work uses this target, including work that this leader inherited from an earlier one.
    pub fn uses(&self, state: &State, target: &Target) -> bool {
        let uses = |work: &Work| work.targets.contains(target);
        self.find(uses).is_some() || state.running_work().any(uses)
    }

    fn outlines(&self) -> Vec<LocalWork> {
        let of = |task: &Arc<T>| {
            let Record { begun, subject, work } = &*task.record.lock();
            outline(begun.id(), subject.clone(), work)
        };
        self.tasks.lock().iter().map(of).collect()
    }

    /// Finds the first conflict that makes `work` wait or be refused, whichever `rule` selects. The conflict can be
    /// with a task, or with a request that is still being committed (a `Reservation`).
    pub fn obstacle(&self, log: &L, work: &Work, rule: Rule) -> Option<Obstacle> {
        let mut local = self.outlines();
        local.extend(self.reserved.lock().iter().filter_map(|it| it.upgrade().as_deref().cloned()));
        log.state().obstacle(work, rule, &local)
    }

    /// The other work that this work must wait for now, if any, according to the table of conflicting operations.
    pub fn awaited(&self, run: &Run<L>) -> Option<Obstacle> {
        let work = run.read(|work| outline(None, String::new(), work)).work;
        self.obstacle(&run.log, &work, Rule::Waits)
    }

    /// Registers the work as a task, unless it conflicts with other work. Does nothing for resumed work.
    pub async fn begin(&self, run: &Run<L>, begin: Begin) -> Result<(), L::Error> {
        if run.is_resumed {
            return Ok(());
        }
        let Begin { subject, pool, targets, request } = begin;
        let mut work = Work { targets: targets.into_iter().collect(), ..run.read(Work::clone) };
        work.request.iter_mut().for_each(|stored| stored.message.clone_from(&request));
        if let Err(obstacle) = self.admit(run, &subject, &work) {
            self.await_ending(&run.log, &obstacle).await;
            self.admit(run, &subject, &work).map_err(|it| refused::<L>(&it))?;
        }
        // The work is now registered, so no request can delete its VM or take the VM name that it needs. Check that no
        // request has already done so. `apply` repeats this check, but only from cluster version 3 on.
        run.log.state().check_targets(&work).map_err(L::rejected)?;
        work.request.take_if(|_| !run.keeps_running);
        let recorded = match run.log.state().version {
            version::TASKS.. => Some(work),
            _ if work.operation.is_copy() => Some(work.for_version_2()),
            _ => None,
        };
        let begun = match recorded {
            None => Begun::Unrecorded,
            Some(work) => {
                let begin = WorkChange::Begin { subject, by: run.by.clone(), pool, work };
                match commit(&run.log, Change::Work(begin)).await? {
                    Outcome::Task(id) => Begun::As(id),
                    _ => return Err(Aborted.of::<L>("no task was begun")),
                }
            }
        };
        run.record.lock().begun = begun;
        Ok(())
    }

    fn admit(&self, run: &Run<L>, subject: &str, work: &Work) -> Result<(), Obstacle> {
        let _turn = self.admission.lock();
        if let Some(obstacle) = self.obstacle(&run.log, work, Rule::Refused) {
            return Err(obstacle);
        }
        *run.record.lock() =
            Record { begun: Begun::NotYet, subject: subject.into(), work: work.clone() };
        Ok(())
    }

    /// Waits briefly for conflicting work that is already ending. A user who has interrupted a command can then repeat
    /// it at once, without being refused.
    async fn await_ending(&self, log: &L, Obstacle { task, key, .. }: &Obstacle) {
        let is_over = |state: &State| match task {
            Some(id) => state.any_task(*id).is_none_or(|it| it.has_ended()),
            None => true,
        };
        let ended = async {
            match self.find(|work| work.key == *key) {
                Some(other) if other.canceller(&log.state()).is_some() => {
                    other.is_over.until_true(|is_over| *is_over).await;
                }
                Some(_) => {}
                None => drop(until_true(log, is_over).await),
            }
        };
        let _refused_then = first(ended, log.sleep(ENDING_WAIT_MAX)).await;
    }

    /// Checks a request that is not a task for conflicts. Fails if running work conflicts with `operation`. Otherwise
    /// the returned reservation keeps conflicting tasks from beginning. Two reservations do not exclude each other,
    /// because `apply` orders their commits.
    pub fn reserve(
        &self,
        log: &L,
        operation: Operation,
        target: Target,
    ) -> Result<Reservation, L::Error> {
        let work = Work { operation, targets: [target].into(), ..Work::default() };
        let _turn = self.admission.lock();
        let local = self.outlines();
        if let Some(obstacle) = log.state().obstacle(&work, Rule::Refused, &local) {
            return Err(refused::<L>(&obstacle));
        }
        let outline = Arc::new(outline(None, "a request that is being committed".into(), &work));
        let mut reserved = self.reserved.lock();
        reserved.retain(|it| it.strong_count() > 0);
        reserved.push(Arc::downgrade(&outline));
        Ok(Reservation { _outline: outline })
    }
}
