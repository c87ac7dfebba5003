//! A simulated leader's long work. The real [`supervise`] resumes orphaned tasks, and their jobs are modelled.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bellwether_controller_steps::work::{
    Begin, RESULT, Run, Running, abandoned_volumes, supervise,
};
use bellwether_controller_steps::{Log, commit};
use bellwether_core::command::Change;
use bellwether_core::storage::catalog::{
    CatalogChange, DEFAULT_STORAGE, Finished, Volume, VolumeKind, VolumeState,
};
use bellwether_core::tasks::cluster_task::ClusterTask;
use bellwether_core::tasks::work::{Operation, StoredRequest, Target, Work, WorkStep};
use bellwether_types::vm::{DiskSpec, VmSpec};
use bellwether_types::{Arbiter, VmId};

use super::GROUP;
use super::kinds::{Part, Uses, kind_of};
use crate::controller::{Leadership, Leading};
use crate::provisioning::VOLUME_BYTES;
use crate::wire::{Code, Status};
use crate::world::World;

/// The path prefix of the jobs' volumes.
pub const VOLUMES: &str = "/s/disks/work-";
const VOLUME_STEP: &str = "volume";
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);

pub type Task = Box<Run<Leading<()>>>;
type Result<T> = std::result::Result<T, Status>;

pub struct Lead {
    log: Rc<Leading<()>>,
    pub running: Running<Task>,
    /// The volumes that jobs are working on.
    held: RefCell<BTreeSet<String>>,
}

/// Starts the supervision of long-running work on a new leader. Does nothing in a run without such work.
pub fn start(world: &World, leadership: &Leadership) {
    if world.works.borrow().is_none() {
        return;
    }
    let log = Rc::new(Leading::new(leadership, ()));
    let lead = Rc::new(Lead { log, running: Running::default(), held: RefCell::default() });
    world.with_works(|works| works.lead = Some(Rc::clone(&lead)));
    let supervisor = Rc::clone(&lead);
    lead.log.spawn(async move |log| {
        supervise(&*log, &supervisor.running, |task| supervisor.resume(task).is_some()).await;
    });
    let cleaner = Rc::clone(&lead);
    lead.log.spawn(async move |_| cleaner.clean_up().await);
}

pub fn step(name: &str, is_final: bool) -> WorkStep {
    WorkStep { name: name.into(), is_final, ..WorkStep::default() }
}

fn failed(text: &str) -> Status {
    Status::new(Code::Internal, text)
}

/// The VM that an operation creates, if it creates one.
#[derive(Clone, Copy)]
struct NewVm<'a> {
    /// The VM whose settings it takes.
    like: VmId,
    name: &'a str,
}

impl Lead {
    pub fn request(
        self: &Rc<Self>,
        operation: Operation,
        message: String,
        keeps_running: bool,
    ) -> Arc<Task> {
        let key = self.log.world().with_works(|works| works.rng.uuid()).unwrap_or_default();
        let request = Some(StoredRequest::default());
        let work = Work { key: key.to_string(), operation, request, ..Work::default() };
        self.spawn_job(Run::new(self.own_log(), "admin".into(), work, keeps_running), message)
    }

    pub fn disconnect(&self, task: Arc<Task>) {
        self.log.spawn(async move |_| task.lose_client());
    }

    fn own_log(&self) -> Leading<()> {
        Leading::new(&self.log.leadership, ())
    }

    fn resume(self: &Rc<Self>, task: &ClusterTask) -> Option<Arc<Task>> {
        let work = task.work.as_ref()?;
        let message = String::from_utf8_lossy(&work.request.as_ref()?.message).into_owned();
        Some(self.spawn_job(Run::resumed(self.own_log(), task, work), message))
    }

    #[allow(clippy::arc_with_non_send_sync, reason = "the product's tasks are shared by threads")]
    fn spawn_job(self: &Rc<Self>, run: Run<Leading<()>>, message: String) -> Arc<Task> {
        let task = Arc::new(Box::new(run));
        self.running.add(&task);
        let (lead, own) = (Rc::clone(self), Arc::clone(&task));
        self.log.spawn(async move |log| {
            let job = async {
                match crate::sites::lead_of(log.world(), log.leadership.term) {
                    Some(site) => site.run_job(&lead.running, &own, &message).await,
                    None => lead.run_job(&own, &message).await,
                }
            };
            let result = own.attend(job, |_| Some(())).await;
            own.end(result.map_err(|status| status.message), Vec::new()).await;
            lead.running.remove(&own);
        });
        task
    }

    /// Runs a simulated job. `message` holds the ID of a VM, and the name for a new VM.
    async fn run_job(&self, task: &Task, message: &str) -> Result<()> {
        let operation = task.read(|work| work.operation);
        let request = message.split_once(' ').and_then(|(vm, name)| Some((vm.parse().ok()?, name)));
        let ((uses, parts), (vm, name)) =
            kind_of(operation).zip(request).ok_or_else(|| failed("there is no such job"))?;
        let target = match uses {
            Uses::Nothing => None,
            Uses::ReadsDisks | Uses::ReplacesDisks | Uses::Vm => Some(Target::Vm(vm)),
            Uses::Repository => Some(Target::Repository("near".into())),
            Uses::Storage => Some(Target::Storage("default".into())),
            Uses::Plan => Some(Target::Plan("all".into())),
        };
        let new_vm = parts.contains(&Part::Provision).then(|| Target::NewVm(name.into()));
        let begin = Begin {
            subject: operation.as_str().into(),
            targets: target.into_iter().chain(new_vm).collect(),
            request: message.into(),
            ..Begin::default()
        };
        let begun = self.running.begin(task, begin).await;
        begun.inspect_err(|_| self.log.world().hit(GROUP, "refused"))?;
        let path = self.volume_path(task);
        self.held.borrow_mut().insert(path.clone());
        let done = async {
            for (index, part) in parts.iter().enumerate() {
                self.run_part(task, index, *part, &path, NewVm { like: vm, name }).await?;
            }
            Ok(())
        };
        let done = done.await;
        self.held.borrow_mut().remove(&path);
        done
    }

    /// The path of the job's volume. If the path is not recorded yet, it is derived from the leader's term. A new
    /// leader that repeats the recording step therefore creates a second volume, as in the product.
    fn volume_path(&self, task: &Task) -> String {
        let known = task.value(VOLUME_STEP).and_then(|value| String::from_utf8(value).ok());
        let (key, term) = (task.read(|work| work.key.clone()), self.log.leadership.term);
        known.unwrap_or_else(|| format!("{VOLUMES}{key}-{term}.raw"))
    }

    async fn run_part(
        &self,
        task: &Task,
        index: usize,
        part: Part,
        path: &str,
        new_vm: NewVm<'_>,
    ) -> Result<()> {
        let (step, change) = match part {
            Part::Copy => return self.copy(task).await,
            Part::Wait => {
                while self.running.awaited(task).is_some() {
                    self.pause(task, 100).await?;
                }
                return Ok(());
            }
            Part::Note => (step(&format!("note {index}"), false), None),
            Part::Final => (step("final", true), None),
            Part::Volume => {
                let targets = [Target::Volume(path.into())].into();
                let step = WorkStep { value: path.into(), targets, ..step(VOLUME_STEP, false) };
                (step, Some(add_volume(path)))
            }
            Part::Done => (step(RESULT, true), None),
            Part::Finish => {
                let finish = CatalogChange::FinishVolume { path: path.into(), bytes: VOLUME_BYTES };
                (step(RESULT, true), Some(Change::Catalog(finish)))
            }
            Part::Provision => (step(RESULT, true), self.provision(task, path, new_vm)),
        };
        if task.value(&step.name).is_none() {
            task.take(step, change).await?;
        }
        Ok(())
    }

    async fn pause(&self, task: &Task, ms: u64) -> Result<()> {
        let pause = async {
            self.log.sleep(Duration::from_millis(ms)).await;
            Ok(())
        };
        task.unless_cancelled(pause).await
    }

    async fn copy(&self, task: &Task) -> Result<()> {
        let drawn = self.log.world().with_works(|works| {
            (works.rng.within(50, 1_500), works.rng.permille(works.failure_permille))
        });
        let (ms, fails) = drawn.unwrap_or_default();
        self.pause(task, ms).await?;
        if fails && !task.read(|work| work.is_committed) {
            return Err(failed("the copy has failed"));
        }
        Ok(())
    }

    fn provision(&self, task: &Task, path: &str, new_vm: NewVm<'_>) -> Option<Change> {
        let like = self.log.state().vms.get(&new_vm.like)?.spec.clone();
        let name = new_vm.name.into();
        let disks = vec![DiskSpec::raw(path)];
        let options = <_>::default();
        Some(Change::Provision {
            id: task.read(|work| work.key.parse().ok())?,
            spec: like.map(|it| VmSpec { name, disks, options, ..it }),
            rules: <_>::default(),
            arbiter: Arbiter::Storage,
            profile: <_>::default(),
            volumes: Finished::from([(path.into(), VOLUME_BYTES)]),
            copied: None,
        })
    }

    async fn clean_up(&self) {
        let is_held = |path: &str| !path.starts_with(VOLUMES) || self.held.borrow().contains(path);
        loop {
            for (path, state) in abandoned_volumes(&*self.log, is_held) {
                let change = match state {
                    VolumeState::Deleting => CatalogChange::ForgetVolume { path },
                    _ => CatalogChange::DeleteVolume { path },
                };
                if commit(&*self.log, Change::Catalog(change)).await.is_ok() {
                    self.log.world().hit(GROUP, "volume cleaned up");
                }
            }
            self.log.sleep(CLEANUP_INTERVAL).await;
        }
    }
}

fn add_volume(path: &str) -> Change {
    let volume = Volume {
        name: path.trim_start_matches(VOLUMES).trim_end_matches(".raw").into(),
        kind: VolumeKind::Disk,
        storage: DEFAULT_STORAGE.into(),
        bytes: VOLUME_BYTES,
        state: VolumeState::Creating,
        created_at: 0,
        source: String::new(),
        pool: String::new(),
        peak_bytes: 0,
        is_from_host: false,
        exported_vm: None,
        has_large_sectors: false,
        export_number: None,
    };
    Change::Catalog(CatalogChange::AddVolume { path: path.into(), volume })
}
