//! Runs and migrates the test guest in the Bellwether cluster.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::migration::nothing_left;
use bellwether_cluster_tests::process::{JAILER, processes_of};
use bellwether_cluster_tests::{Cluster, Guest, vmm, wait_for};
use bellwether_proto::v1;

use super::serial::{Channel, Serial};
use super::{Completed, STEADY_TICKS, Vm};
use crate::task::{MIGRATION_TIMEOUT, done};
use crate::workload::{ANSWER_TIME, Workload};

pub(super) const NAME: &str = "compare";
/// How often the destination is polled for whether it has loaded all memory.
const LOAD_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub struct BellwetherVm<'a> {
    cluster: &'a Cluster,
    id: String,
    memory_mib: u64,
    serial: Serial,
}

impl<'a> BellwetherVm<'a> {
    pub async fn start(cluster: &'a Cluster, workload: &Workload) -> Result<Self> {
        let guest =
            cluster.guest(NAME)?.memory_mib(workload.memory_mib).cmdline(workload.cmdline(0));
        let (id, serial) = boot(cluster, &guest, workload).await?;
        Ok(Self { cluster, id, memory_mib: workload.memory_mib, serial })
    }

    pub async fn remove(self) -> Result<()> {
        self.cluster.remove(NAME).await
    }
}

/// Waits until the state file of the cluster's only VM is removed, and the source has freed its memory.
pub async fn one_vmm_left(cluster: &Cluster) -> Result<()> {
    nothing_left(cluster, MIGRATION_TIMEOUT).await?;
    wait_for("the source's VMM to exit", ANSWER_TIME, async || {
        let processes = processes_of(cluster.root());
        let count = |program| processes.iter().filter(|it| it.program == program).count();
        Ok((count("bellwether-vmm") <= 1 && count(JAILER) <= 1).then_some(()))
    })
    .await
}

impl Vm for BellwetherVm<'_> {
    /// Whether a migration uses the storage or the network, as a value of `MigrateVmRequest.via`.
    type Method = &'static str;

    fn serial(&self) -> &Serial {
        &self.serial
    }

    async fn set_paused(&mut self, paused: bool) -> Result<()> {
        let request = || v1::VmRequest { vm: NAME.into() };
        let admin = self.cluster.admin();
        if paused {
            admin.ask(async |mut it| it.pause_vm(request()).await).await?
        } else {
            admin.ask(async |mut it| it.resume_vm(request()).await).await?
        };
        Ok(())
    }

    async fn migrate(&mut self, via: Self::Method) -> Result<Option<Completed>> {
        let cluster = self.cluster;
        let to = cluster.other_than(&[cluster.home_of(NAME).await?])?;
        let earlier = cluster.incarnations(&self.id);
        let request =
            v1::MigrateVmRequest { vm: NAME.into(), node: format!("node{to}"), via: via.into() };
        let cpu = super::cpu_meter(self.memory_mib)?;
        let (mark, requested_at) = (self.serial.mark(), Instant::now());
        let reply =
            cluster.admin().ask(async |mut it| it.migrate_vm(request.clone()).await).await?;
        let observe = async {
            let socket = socket_on(cluster, &self.id, to, &earlier).await?;
            let serial = Serial::attach(Channel::Vmm(socket.clone())).await?;
            let mut client = vmm::connect(&socket).await.map(Some)?;
            serial.first_line(MIGRATION_TIMEOUT).await?;
            let mut pace = tokio::time::interval(LOAD_POLL_INTERVAL);
            loop {
                pace.tick().await;
                let status = vmm::status_over(&socket, &mut client).await?;
                if status.memory_loaded_bytes == status.memory_total_bytes {
                    return anyhow::Ok((serial, Instant::now(), cpu()?));
                }
            }
        };
        let observe = async {
            let outcome = tokio::time::timeout(MIGRATION_TIMEOUT, observe).await;
            outcome.context("the destination does not finish loading the memory")?
        };
        let (task, (serial, ended_at, cpu_s_per_gib)) =
            tokio::try_join!(done(cluster, reply.task), observe)?;
        ensure!(task.via == via, "the migration went via {}, not {via}: {:?}", task.via, task.log);
        let source = std::mem::replace(&mut self.serial, serial);
        self.serial.ticks(STEADY_TICKS).await?;
        one_vmm_left(cluster).await?;
        Ok(Some(Completed {
            source,
            mark,
            requested_at,
            ended_at,
            cpu_s_per_gib,
            measures: task.measures,
        }))
    }
}

/// Creates a VM, and waits until its guest has filled its memory. Returns its ID and its serial port.
pub async fn boot(
    cluster: &Cluster,
    guest: &Guest,
    workload: &Workload,
) -> Result<(String, Serial)> {
    let reply = cluster.admin().create_vm(&guest.spec(), true).await?;
    let id = reply.vm.context("the reply has no VM")?.id;
    cluster.admin().task_done(reply.task, ANSWER_TIME).await?;
    let socket = socket_on(cluster, &id, cluster.home_of(&guest.name).await?, &[]).await?;
    let serial = Serial::attach(Channel::Vmm(socket)).await?;
    serial.ready(workload).await?;
    Ok((id, serial))
}

/// Finds the API socket of a new VMM on this node: one whose socket is not in `earlier`.
pub async fn socket_on(
    cluster: &Cluster,
    vm_id: &str,
    node: usize,
    earlier: &[vmm::Incarnation],
) -> Result<PathBuf> {
    wait_for(&format!("a VMM on node{node}"), ANSWER_TIME, async || {
        let mut all = cluster.incarnations(vm_id).into_iter();
        Ok(all.find(|it| it.node == node && !earlier.contains(it)).map(|it| it.socket))
    })
    .await
}
