//! The resources of one incarnation: its VMM process, its directory and its connection.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_agent_core::{Incarnation, SealedState};
use bellwether_types::{Arbiter, BootId, Epoch, VmId};

use crate::guest_memory::GuestMemory;
use crate::process::{self, Process};
use crate::runtime_dir::{Home, IncarnationRecord, RuntimeError};
use crate::vmm::{CONNECT_MAX, Vmm};

/// The timeout for one attempt to connect to an adopted VMM. The attempt blocks the async task that executes the VM's
/// commands.
const RECONNECT_MAX: Duration = Duration::from_millis(500);

/// The resources of an incarnation on this host.
#[derive(Debug)]
pub struct Body {
    home: Home,
    record: IncarnationRecord,
    process: Option<Process>,
    vmm: Option<Vmm>,
    memory: Option<GuestMemory>,
    /// The state file from which the guest was loaded. It is set for as long as the VMM may still read the file.
    pub loaded_file: Option<PathBuf>,
}

impl Body {
    /// Creates an incarnation without a process. Its directory exists and its record is written when this returns.
    pub fn create(
        home: Home,
        vm_id: VmId,
        boot_id: BootId,
        epoch: Epoch,
        arbiter: Arbiter,
    ) -> Result<Self, RuntimeError> {
        let record = IncarnationRecord {
            vm_id,
            home: epoch,
            epoch,
            arbiter,
            boot_id,
            pid: None,
            start_ticks: None,
            jailer_pid: None,
            jailer_start_ticks: None,
            loaded: None,
            loading: None,
            loaded_file: None,
            load_us: 0,
            may_have_run: false,
            claiming: None,
            claimed_from: None,
            prepare_us: 0,
            sealed: None,
        };
        home.create()?;
        home.write_record(&record)?;
        Ok(Self { home, record, process: None, vmm: None, memory: None, loaded_file: None })
    }

    /// Adopts an incarnation that an earlier agent left in the directory `home`. A running process is adopted only if
    /// it is the one that was started for this incarnation.
    pub fn adopt(home: Home, record: IncarnationRecord) -> std::io::Result<Self> {
        let socket = home.socket();
        let jailer = open_recorded(record.jailer_pid, record.jailer_start_ticks)
            .filter(|jailer| process::is_jailer(jailer.pid()));
        // A jailed VMM can overwrite its command line, so check the command line only if no jailer was recorded.
        let is_it = |it: &Process| jailer.is_some() || process::serves_socket(it.pid(), &socket);
        let process = match open_recorded(record.pid, record.start_ticks).filter(is_it) {
            None if record.jailer_pid.is_none() => process::find_by_socket(&socket)?
                .into_iter()
                .find_map(|pid| open_checked(pid, &socket)),
            recorded => recorded,
        };
        let jailer = jailer.or_else(|| process.as_ref()?.find_jailer());
        let process = match process {
            Some(process) => Some(process.with_jailer(jailer)),
            // The VMM has exited, but its jailer may still hold the claim.
            None => jailer,
        };
        let loaded_file = record.loaded_file.clone();
        let memory = process.as_ref().map(|it| GuestMemory::of(it.pid()));
        Ok(Self { home, record, process, vmm: None, memory, loaded_file })
    }

    pub fn home(&self) -> &Home {
        &self.home
    }
    pub fn record(&self) -> &IncarnationRecord {
        &self.record
    }
    pub fn process(&self) -> Option<&Process> {
        self.process.as_ref()
    }
    pub fn vmm(&self) -> Option<&Vmm> {
        self.vmm.as_ref()
    }

    /// Why the VMM ended.
    pub fn exit_reason(&self) -> String {
        self.home.exit_reason()
    }

    /// Drops the process and the connection, once the process has been reaped.
    pub fn forget_process(&mut self) {
        self.process = None;
        self.vmm = None;
        self.memory = None;
    }

    /// Call this once the VMM has created its VM.
    pub fn hold_memory(&mut self) {
        self.memory = self.process().map(|it| GuestMemory::of(it.pid()));
    }

    /// Notes the process that was just started.
    pub fn started(&mut self, process: Process) -> Result<(), RuntimeError> {
        self.record.pid = Some(process.pid());
        self.record.start_ticks = Some(process.start_ticks());
        self.record.jailer_pid = process.jailer().map(Process::pid);
        self.record.jailer_start_ticks = process.jailer().map(Process::start_ticks);
        self.process = Some(process);
        self.home.write_record(&self.record)
    }

    pub fn set_vmm(&mut self, vmm: Vmm) {
        self.vmm = Some(vmm);
    }

    /// The connection to the VMM, which is opened if necessary. `None` while the VMM cannot be reached.
    pub async fn connected(&mut self) -> Option<&Vmm> {
        if self.vmm.is_none() {
            let process = self.process.as_ref()?;
            let socket = self.home.socket();
            let connect = Vmm::connect(&socket, process, CONNECT_MAX);
            match tokio::time::timeout(RECONNECT_MAX, connect).await {
                Ok(Ok(vmm)) => self.vmm = Some(vmm),
                Ok(Err(error)) => tracing::debug!(%error, "cannot reach the VMM"),
                Err(_) => tracing::debug!("the VMM has not opened its socket yet"),
            }
        }
        self.vmm.as_ref()
    }

    /// Writes the record if anything that a later agent needs has changed.
    pub fn save_record(&mut self, current: &Incarnation) -> Result<(), RuntimeError> {
        let record = IncarnationRecord {
            epoch: current.epoch,
            loaded: current.loaded,
            loading: current.loading,
            loaded_file: self.loaded_file.clone(),
            load_us: current.load_us,
            may_have_run: current.may_have_run,
            claiming: current.claiming,
            claimed_from: current.claimed_from,
            prepare_us: current.prepare_us,
            sealed: current.sealed.as_ref().map(|sealed| sealed.file.clone()),
            ..self.record.clone()
        };
        if record != self.record {
            self.home.write_record(&record)?;
            self.record = record;
        }
        Ok(())
    }

    /// Rebuilds the incarnation from its persisted record, when the agent adopts it. The result is marked `uncertain`,
    /// so that the agent reads the missing details from the VMM's status.
    pub fn incarnation(&self) -> Incarnation {
        let record = &self.record;
        let mut found = Incarnation::preparing(record.epoch, record.arbiter);
        found.loaded = record.loaded;
        found.loading = record.loading;
        found.load_us = record.load_us;
        found.may_have_run = record.may_have_run;
        found.claiming = record.claiming;
        found.claimed_from = record.claimed_from;
        found.prepare_us = record.prepare_us;
        found.sealed = record.sealed.clone().map(SealedState::without_timings);
        found.uncertain = true;
        if self.process.is_none() {
            found.end(&self.exit_reason());
        }
        found
    }
}

fn open_recorded(pid: Option<u32>, start_ticks: Option<u64>) -> Option<Process> {
    Process::open(pid?).ok().filter(|process| Some(process.start_ticks()) == start_ticks)
}

/// Opens a process if it serves this socket. The pidfd is opened before the check, so PID reuse cannot invalidate it.
fn open_checked(pid: u32, socket: &Path) -> Option<Process> {
    let process = Process::open(pid).ok()?;
    process::serves_socket(pid, socket).then_some(process)
}

/// Resolves when the incarnation's process has exited; never, if there is none.
pub async fn exit_of(body: Option<&Body>) {
    match body.and_then(Body::process) {
        Some(process) => {
            if let Err(error) = process.exited().await {
                tracing::error!(%error, pid = process.pid(), "cannot wait for the VMM");
                std::future::pending::<()>().await;
            }
        }
        None => std::future::pending().await,
    }
}
