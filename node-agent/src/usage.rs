//! The `HostUsage` service: the counters of this host from `/proc`, and those of each VMM's devices.
//!
//! Like `HostGuests`, it bypasses the per-VM tasks that execute commands. It reads only files of `/proc` that need no
//! lock of a VMM's address space, so a VMM that hangs on its storage blocks nothing.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use bellwether_proto::v1::host_usage_server::HostUsage;
use bellwether_proto::v1::vmm_usage_client::VmmUsageClient;
use bellwether_proto::v1::{DeviceCountersRequest, HostCounters, HostCountersRequest, VmCounters};
use futures::StreamExt;
use rustix::param::{clock_ticks_per_second, page_size};
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};

use crate::capacity::meminfo_kib;
use crate::guests::{CALLS_AT_ONCE, newest_homes};
use crate::process::{START_TIME_FIELD, stat_cpu_ticks, stat_field};
use crate::runtime_dir::{Home, RuntimeDir};
use crate::{clock, vmm};

/// The timeout for querying all VMMs, which share one deadline.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// A field of `/proc/PID/stat`.
const RESIDENT_PAGES_FIELD: usize = 24;

pub struct UsageService {
    runtime: Arc<RuntimeDir>,
}

impl UsageService {
    pub fn new(runtime: Arc<RuntimeDir>) -> Self {
        Self { runtime }
    }
}

#[tonic::async_trait]
impl HostUsage for UsageService {
    async fn get_host_counters(
        &self,
        _: Request<HostCountersRequest>,
    ) -> Result<Response<HostCounters>, Status> {
        let runtime = Arc::clone(&self.runtime);
        let read = tokio::task::spawn_blocking(move || Ok((read_host()?, read_vmms(&runtime)?)));
        let read: io::Result<_> = read.await.map_err(io::Error::from).flatten();
        let (host, vmms) =
            read.map_err(|error| Status::unavailable(format!("read the counters: {error}")))?;
        let deadline = Instant::now() + ANSWER_MAX;
        let calls = futures::stream::iter(vmms).map(|(at, vm)| add_devices(at, vm, deadline));
        let vms = calls.buffer_unordered(CALLS_AT_ONCE).collect().await;
        Ok(Response::new(HostCounters { vms, ..host }))
    }
}

fn read_host() -> io::Result<HostCounters> {
    let (stat, meminfo) = (fs::read_to_string("/proc/stat")?, fs::read_to_string("/proc/meminfo")?);
    let cpus = stat.lines().skip(1).filter(|line| line.starts_with("cpu")).count();
    Ok(HostCounters {
        at_us: clock::now().boot_ns / 1_000,
        cpus: u32::try_from(cpus).unwrap_or(u32::MAX),
        cpu_busy_us: ticks_to_us(busy_ticks(&stat)),
        memory_bytes: meminfo_kib(&meminfo, "MemTotal")? * 1024,
        memory_available_bytes: meminfo_kib(&meminfo, "MemAvailable")? * 1024,
        vms: Vec::new(),
    })
}

/// Adds up the user, nice, system, irq and softirq times in `/proc/stat`. User and nice already include the guests'
/// time.
fn busy_ticks(stat: &str) -> u64 {
    let fields = stat.lines().next().unwrap_or_default().split_ascii_whitespace();
    let busy = fields.enumerate().filter(|(index, _)| matches!(index, 1..=3 | 6 | 7));
    busy.filter_map(|(_, ticks)| ticks.parse::<u64>().ok()).sum()
}

fn ticks_to_us(ticks: u64) -> u64 {
    ticks.saturating_mul(1_000_000 / clock_ticks_per_second().max(1))
}

/// The socket and the process counters of each VM's newest VMM.
fn read_vmms(runtime: &RuntimeDir) -> io::Result<Vec<(PathBuf, VmCounters)>> {
    let homes = newest_homes(&runtime.homes())?;
    let homes = homes.into_iter().map(|(vm, epoch)| runtime.home(vm, epoch));
    Ok(homes.filter_map(|home| Some((home.socket(), read_vmm(&home)?))).collect())
}

/// Reads the process counters of one VMM. Returns `None` if the VMM has not started yet, or has exited.
fn read_vmm(home: &Home) -> Option<VmCounters> {
    let record = home.read_record().ok()??;
    let stat = fs::read_to_string(format!("/proc/{}/stat", record.pid?)).ok()?;
    let field = |number| stat_field(&stat, number);
    let start_ticks = field(START_TIME_FIELD).filter(|ticks| Some(*ticks) == record.start_ticks)?;
    Some(VmCounters {
        vm_id: record.vm_id.to_string(),
        epoch: record.epoch.0,
        cpu_us: ticks_to_us(stat_cpu_ticks(&stat)?),
        resident_bytes: field(RESIDENT_PAGES_FIELD)? * page_size() as u64,
        devices: None,
        started_us: ticks_to_us(start_ticks),
    })
}

async fn add_devices(socket: PathBuf, vm: VmCounters, deadline: Instant) -> VmCounters {
    let mut client = VmmUsageClient::new(vmm::channel(&socket));
    let reply = timeout_at(deadline, client.get_device_counters(DeviceCountersRequest {})).await;
    VmCounters { devices: reply.ok().and_then(Result::ok).map(Response::into_inner), ..vm }
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;

    #[test]
    fn idle_stolen_and_guest_time_are_not_added_to_the_busy_time() {
        assert_eq!(
            busy_ticks("cpu  1 2 4 8 16 32 64 128 256 512\ncpu0 9 9 9\n"),
            1 + 2 + 4 + 32 + 64
        );
    }

    #[test]
    fn this_host_has_cpus_and_memory() {
        let host = read_host().unwrap();
        assert!(host.cpus > 0 && host.memory_available_bytes > 0, "{host:?}");
        assert!(host.memory_available_bytes <= host.memory_bytes, "{host:?}");
    }

    #[tokio::test]
    async fn a_vmm_that_is_stuck_or_gone_keeps_its_process_counters() {
        let dir = tempfile::tempdir().unwrap();
        let _stuck = UnixListener::bind(dir.path().join("stuck")).unwrap();
        let vm = VmCounters { cpu_us: 7, ..<_>::default() };
        for name in ["stuck", "gone"] {
            let deadline = Instant::now() + Duration::from_millis(50);
            assert_eq!(add_devices(dir.path().join(name), vm.clone(), deadline).await, vm);
        }
    }
}
