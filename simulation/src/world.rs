//! The state that all actors share: the kernel, the network, the storage, each host's files, and the oracle.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bellwether_agent_core::Durable;
use bellwether_core::{Outcome, Place, State, Timing};
use bellwether_lease::LeaseView;
use bellwether_types::{Arbiter, BootId, Epoch, NodeId, StateFileRef, TaskId, VmId, WatchdogBound};

use crate::coverage::Coverage;
use crate::fencer::Armed;
use crate::kernel::{Host, HostId, Kernel, Nanos, ProcId};
use crate::net::Net;
use crate::oracle::Oracle;
use crate::raft::{Applied, Disk};
use crate::rng::Rng;
use crate::run::Line;
use crate::scenario::Cluster;
use crate::storage::Storage;
use crate::sync::{Signal, Wakers};

/// The contents of an agent's runtime directory, which last until the next reboot.
#[derive(Clone, Debug, Default)]
pub struct Runtime {
    pub term: u64,
    /// The suspensions of failover in the saved session; `None` until a lease was renewed in this boot.
    pub saved_hold: Option<bellwether_agent_core::HandoverHold>,
    pub floors: BTreeMap<VmId, Durable>,
    /// The incarnations, by VM and by the epoch of their `Prepare` command. The real agent names each incarnation's
    /// directory after that epoch.
    pub incarnations: BTreeMap<(VmId, Epoch), Record>,
    pub pages: BTreeMap<(VmId, Epoch), LeaseView>,
    pub exits: BTreeMap<(VmId, Epoch), String>,
    /// The VMMs whose lease page says that the guest is paused with no I/O in flight.
    pub held: BTreeSet<(VmId, Epoch)>,
    /// The page through which the agent passes lease deadlines to the fencer. `facts` is the fencer's report in return.
    pub grant: LeaseView,
    pub facts: Option<Facts>,
    /// Whether the disk that holds the runtime directory refuses writes.
    pub full: bool,
}

/// The agent's record of one incarnation: `incarnation.json` in the product.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    pub home: Epoch,
    pub epoch: Epoch,
    pub arbiter: Arbiter,
    pub process: Option<ProcId>,
    pub loaded: Option<[u8; 32]>,
    pub loading: Option<[u8; 32]>,
    pub may_have_run: bool,
    pub claiming: Option<Epoch>,
    pub claimed_from: Option<Epoch>,
    /// The sealed state file, until the guest resumes.
    pub sealed: Option<StateFileRef>,
}

/// The fencer's report to its agent about the armed watchdog.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Facts {
    pub bound: WatchdogBound,
    /// Whether the watchdog resets a host whose kernel is frozen.
    pub hardware: bool,
}

/// The world of one run.
pub struct World {
    pub kernel: Kernel,
    pub wakers: Wakers,
    pub net: Net,
    pub storage: Storage,
    pub oracle: RefCell<Oracle>,
    pub coverage: RefCell<Coverage>,
    pub log: RefCell<Vec<Line>>,
    /// The last cluster event written to the decision log.
    pub log_seen: std::cell::Cell<u64>,
    pub places: RefCell<BTreeMap<VmId, Place>>,
    /// The last placement that was logged for each task.
    pub placements: RefCell<BTreeMap<TaskId, String>>,
    pub cluster: Cluster,
    pub timing: Timing,
    pub shared_rng: RefCell<Rng>,
    pub runtimes: RefCell<BTreeMap<NodeId, Runtime>>,
    pub disks: RefCell<BTreeMap<u64, Rc<RefCell<Disk>>>>,
    pub controllers: RefCell<BTreeMap<u64, ProcId>>,
    pub agents: RefCell<BTreeMap<NodeId, ProcId>>,
    /// VMMs that have exited and released all their locks.
    ended: RefCell<BTreeSet<ProcId>>,
    pub vmm_ended: Signal,
    /// The VM state that each destination VMM has received over the network.
    pub(crate) received: RefCell<BTreeMap<ProcId, crate::storage::StateFile>>,
    /// Whether all faults have ended. From then on, a host that gets powered off is powered on again.
    pub healed: std::cell::Cell<bool>,
    /// Hosts that were powered off. They stay off until something powers them on.
    pub switched_off: RefCell<BTreeSet<NodeId>>,
    pub fencers: RefCell<BTreeMap<NodeId, ProcId>>,
    /// The watchdogs that are armed.
    pub watchdogs: RefCell<BTreeMap<NodeId, Armed>>,
    /// When each request for a lease was sent, in true time.
    pub leases_sent: RefCell<BTreeMap<(BootId, u64), Nanos>>,
    /// For each boot of a host, when it sent the newest lease request that was granted, in true time.
    pub granted: RefCell<BTreeMap<BootId, Nanos>>,
    /// The scenario's time zero.
    pub opened_at: std::cell::Cell<Nanos>,
    /// Whether the cluster has been created and its initial VMs run.
    pub founded: std::cell::Cell<bool>,
    /// The leader according to the log.
    pub leader: std::cell::Cell<Option<u64>>,
    /// The highest cluster version that each host's software supports. A host without an entry still has its initial
    /// release.
    pub installed: RefCell<BTreeMap<u64, u32>>,
    pub host_commands: RefCell<crate::maintain::Started>,
    /// The pair of sites that this world belongs to, and its index there.
    pub pair: RefCell<Option<(Rc<crate::sites::Pair>, usize)>>,
    pub recovery: RefCell<crate::recovery::Recovery>,
    /// The CAs and certificates, in a run that rotates the CA.
    pub identities: RefCell<Option<crate::rotation::Identities>>,
    /// The model of managed Ceph, in a run that has it.
    pub(crate) ceph: RefCell<Option<crate::ceph::Model>>,
    /// The LUN that holds the default storage, in a run that has one.
    pub(crate) lun: RefCell<Option<crate::lun::Model>>,
    /// The missing disks and the reported readiness, in a run that tests readiness.
    pub(crate) readiness: RefCell<Option<crate::readiness::Readiness>>,
    /// The state of the long-running work, in a run that has some.
    pub(crate) works: RefCell<Option<crate::work::Works>>,
    /// The crash to inject and the steps so far, in a run that injects a crash at one step.
    pub(crate) trigger: RefCell<Option<crate::crashes::Trigger>>,
    seed: u64,
}

pub type Shared = Rc<World>;

impl World {
    pub fn new(seed: u64, cluster: &Cluster) -> Shared {
        let kernel = Kernel::new(seed);
        let net = Net::new(&kernel, seed);
        let storage = Storage::new(&kernel, seed, cluster.storage);
        let oracle = RefCell::new(Oracle::new(&kernel, &storage));
        let world = Self {
            vmm_ended: Signal::new(&kernel),
            wakers: Wakers::new(&kernel),
            net,
            storage,
            oracle,
            coverage: RefCell::default(),
            log: RefCell::default(),
            log_seen: std::cell::Cell::new(1),
            places: RefCell::default(),
            placements: RefCell::default(),
            cluster: cluster.clone(),
            timing: Timing { shutdown_ms: 8_000, ..Timing::default() },
            shared_rng: RefCell::new(Rng::of(seed, "world")),
            runtimes: RefCell::default(),
            disks: RefCell::default(),
            controllers: RefCell::default(),
            agents: RefCell::default(),
            ended: RefCell::default(),
            received: RefCell::default(),
            healed: std::cell::Cell::default(),
            switched_off: RefCell::default(),
            installed: RefCell::default(),
            host_commands: RefCell::default(),
            fencers: RefCell::default(),
            watchdogs: RefCell::default(),
            leases_sent: RefCell::default(),
            granted: RefCell::default(),
            opened_at: std::cell::Cell::default(),
            founded: std::cell::Cell::default(),
            leader: std::cell::Cell::default(),
            pair: RefCell::default(),
            recovery: RefCell::default(),
            identities: RefCell::default(),
            readiness: RefCell::default(),
            ceph: RefCell::default(),
            lun: RefCell::default(),
            works: RefCell::default(),
            trigger: RefCell::default(),
            seed,
            kernel,
        };
        let world = Rc::new(world);
        world.make_hosts();
        world
    }

    fn make_hosts(&self) {
        let mut rng = Rng::of(self.seed, "hosts");
        for number in 1..=self.cluster.nodes.max(self.cluster.controllers) {
            let limit = self.cluster.drift_ppm.unsigned_abs();
            let drift = i64::try_from(rng.below(2 * limit + 1)).unwrap_or(0);
            let host = Host {
                up: true,
                frozen: false,
                boot_id: BootId::from_uuid(rng.uuid()),
                booted_at: 0,
                drift_ppm: drift - self.cluster.drift_ppm.abs(),
                wall_ahead_ms: i64::try_from(rng.below(2_000)).unwrap_or(0) - 1_000,
                suspended_ns: 0,
                suspended_since: None,
            };
            self.kernel.add_host(HostId(number), host);
        }
    }

    /// Breaks all reference cycles.
    pub fn dispose(&self) {
        self.kernel.clear();
        self.net.clear();
        self.storage.clear();
        self.works.take();
        self.kernel.clear();
    }

    pub fn rng(&self, purpose: &str) -> Rng {
        Rng::of(self.seed ^ self.kernel.events(), purpose)
    }

    pub fn boot(&self, node: NodeId) -> BootId {
        let host = self.kernel.host(HostId(node.0));
        host.map_or(BootId::from_uuid(uuid::Uuid::nil()), |host| host.boot_id)
    }

    pub fn hit(&self, group: &'static str, name: impl Into<String>) {
        self.coverage.borrow_mut().hit(group, name);
    }

    pub fn say(&self, source: impl Into<String>, text: impl Into<String>) {
        let (source, text) = (source.into(), text.into());
        self.kernel.note_text(&text);
        let at_ms = self.since_opening(self.kernel.now());
        self.log.borrow_mut().push(Line { at_ms, source, text });
    }

    pub fn disk(&self, controller: u64) -> Rc<RefCell<Disk>> {
        Rc::clone(self.disks.borrow_mut().entry(controller).or_default())
    }

    /// Accesses an agent's runtime directory.
    pub fn runtime<T>(&self, node: NodeId, change: impl FnOnce(&mut Runtime) -> T) -> T {
        change(self.runtimes.borrow_mut().entry(node).or_default())
    }

    /// Handles a log entry that a controller has applied.
    pub fn applied(self: &Rc<Self>, applied: &Applied<'_>) {
        if self.is_lost_entry(applied) {
            return;
        }
        let first = self.oracle.borrow_mut().applied(applied);
        if first {
            self.check_version(applied);
            crate::shutdown::check(self, applied);
            crate::pc::check(self, applied);
            crate::incidents::check(self, applied);
            crate::narrate::applied(self, applied);
            crate::rotation::applied(self, applied.after);
            crate::work::applied(self, applied);
        }
    }

    // --- VMMs ---

    /// Ends a VMM's process. The VMM's pending storage operations complete first. Only then are its locks released, and
    /// its exit becomes visible.
    pub fn end_vmm(
        self: &Rc<Self>,
        process: ProcId,
        reason: Option<(NodeId, VmId, Epoch, String)>,
    ) {
        let Some(host) = self.kernel.host_of(process) else { return };
        if let Some((node, vm, home, reason)) = reason {
            self.runtime(node, |runtime| runtime.exits.insert((vm, home), reason));
        }
        if !self.kernel.end_process(process) {
            return;
        }
        let world = Rc::clone(self);
        self.storage.unlock_all(host, process, move |_| {
            world.ended.borrow_mut().insert(process);
            world.vmm_ended.notify();
        });
    }

    /// Records that a VMM is gone because its host has lost power.
    pub fn vmm_vanished(&self, process: ProcId) {
        self.ended.borrow_mut().insert(process);
        self.vmm_ended.notify();
    }

    pub fn has_ended(&self, process: ProcId) -> bool {
        self.ended.borrow().contains(&process)
    }

    /// Waits for the end of a VMM's process.
    pub async fn exit_of(self: &Rc<Self>, process: ProcId) {
        let world = Rc::clone(self);
        self.vmm_ended.until(move || world.has_ended(process).then_some(())).await;
    }

    /// The VMM that runs a VM now, as the oracle knows.
    pub fn runner(&self, vm: VmId) -> Option<ProcId> {
        self.runners(vm).pop()
    }

    /// Every VMM of a VM whose vCPU gate is open, including any that is stopped or on a frozen host.
    pub fn runners(&self, vm: VmId) -> Vec<ProcId> {
        let oracle = self.oracle.borrow();
        let lives = |(process, _): &(&ProcId, _)| self.kernel.lives(**process);
        let facts = oracle.vmms.iter().filter(|(_, fact)| fact.vm == vm && fact.open);
        facts.filter(lives).map(|(process, _)| *process).collect()
    }

    pub fn find_vm(&self, name: &str) -> Option<VmId> {
        self.oracle.borrow().reference().find_vm(name).map(|vm| vm.id)
    }

    /// How fast the guest of a VM changes its memory.
    pub fn dirty_mib_s(&self, vm: VmId) -> u64 {
        let name = self.committed(|state| state.vm_name(vm));
        self.cluster.vms.iter().find(|setup| setup.name == name).map_or(0, |it| it.dirty_mib_s)
    }

    /// Reads the last committed state.
    pub fn committed<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(self.oracle.borrow().reference())
    }

    pub fn sleep(&self, host: HostId, duration: Nanos) -> crate::kernel::Sleep {
        self.kernel.sleep(host, duration)
    }

    /// Passes to the oracle the writes that the storage has applied since the last call.
    pub fn take_writes(&self) {
        let writes = self.storage.server(|server| std::mem::take(&mut server.applied));
        let mut oracle = self.oracle.borrow_mut();
        for (path, record, top) in writes {
            let name = path.trim_start_matches("disks/").split('.').next().unwrap_or_default();
            if let Ok(vm) = name.parse() {
                oracle.written(vm, record, top);
            }
        }
    }

    pub fn check_acknowledged(&self, index: u64, outcome: &Outcome) {
        self.oracle.borrow_mut().check_acknowledged(index, outcome);
    }
}
