//! Checkpoints, saves and restores.

use std::time::{Duration, Instant};

use anyhow::Result;
use bellwether_cluster_tests::measure::Plain;
use bellwether_cluster_tests::migration::nothing_left;
use bellwether_cluster_tests::{Cluster, Watch, vmm, wait_for};
use bellwether_proto::v1;
use serde_json::json;

use super::{Run, VM};
use crate::statistics::spread;
use crate::task::{MIGRATION_TIMEOUT, done};
use crate::workload::{ANSWER_TIME, TICK_MS};

impl Run<'_> {
    /// Measures the guest's longest pause during a checkpoint. The guest does not report pauses shorter than two tick
    /// intervals, so that length is assumed if it reports none.
    pub(super) async fn checkpoints(
        &mut self,
        watch: &Watch,
        memory_mib: u64,
        count: usize,
    ) -> Result<()> {
        let admin = self.cluster.admin();
        let request =
            v1::CheckpointRequest { vm: VM.into(), name: "now".into(), ..Default::default() };
        let mut downtimes = Vec::new();
        for number in 1..=count {
            let mark = watch.mark();
            let taken = admin.ask(async |mut it| it.take_checkpoint(request.clone()).await).await?;
            done(self.cluster, taken.task).await?;
            let gone =
                admin.ask(async |mut it| it.delete_checkpoint(request.clone()).await).await?;
            admin.task_done(gone.task, MIGRATION_TIMEOUT).await?;
            watch.ticks_on(ANSWER_TIME).await?;
            let longest = watch.record().pauses(mark).iter().map(|pause| pause.inside).max();
            let ms = longest.unwrap_or(Duration::from_millis(2 * TICK_MS)).as_secs_f64() * 1e3;
            eprintln!("{memory_mib:5} MiB, checkpoint {number:2}: {ms:.1} ms");
            downtimes.push(ms);
        }
        let [p50, _, max] = spread(downtimes);
        let cell = json!({ "memory_mib": memory_mib, "outage_ms": { "p50": p50, "max": max } });
        self.cells.checkpoints.push(cell);
        Ok(())
    }

    /// Measures the speed of saving a running guest, and the time that each restore takes until the guest's first
    /// instruction.
    pub(super) async fn save_and_restore(
        &mut self,
        watch: &Watch,
        memory_mib: u64,
        saves: usize,
    ) -> Result<()> {
        let admin = self.cluster.admin();
        let in_use_mib = self.in_use_mib.unwrap_or(memory_mib);
        for number in 1..=saves {
            // Measure the storage again for each save, because its speed varies.
            let plain = Plain::measure(self.cluster.storage(), in_use_mib as usize)?;
            let task = done(self.cluster, admin.save(VM).await?).await?;
            let part = |task: &v1::Task, key: &str| task.measures.get(key).copied().unwrap_or(0);
            let mib = part(&task, "precopy_bytes") as f64 / f64::from(1 << 20);
            let seconds = part(&task, "precopy_us") as f64 / 1e6;
            let (rate, beside) = (mib / seconds.max(1e-6), plain.writer_mib_s);
            eprintln!("{memory_mib:5} MiB, save {number:2}: {rate:.0} MiB/s, baseline {beside:.0}");
            self.cells.save_ratios.push(rate / beside);
            let begun = Instant::now();
            let task = admin.task_done(admin.restore(VM, "").await?, MIGRATION_TIMEOUT).await?;
            let first: u64 =
                ["load_us", "lock_us", "resume_us"].map(|key| part(&task, key)).iter().sum();
            eprintln!("{memory_mib:5} MiB, restore {number:2}: first instruction after {first} us");
            self.cells.first_instruction_ms.push(first as f64 / 1e3);
            loaded(self.cluster, watch).await?;
            self.cells.loaded_mib_s.push(in_use_mib as f64 / begun.elapsed().as_secs_f64());
            nothing_left(self.cluster, MIGRATION_TIMEOUT).await?;
        }
        Ok(())
    }
}

/// Waits until all memory is loaded.
async fn loaded(cluster: &Cluster, watch: &Watch) -> Result<()> {
    wait_for("the memory to be loaded", MIGRATION_TIMEOUT, async || {
        for incarnation in cluster.running_instances(watch.vm_id()).await {
            let status = vmm::status(&incarnation.socket).await?;
            if status.memory_loaded_bytes == status.memory_total_bytes {
                return Ok(Some(()));
            }
        }
        Ok(None)
    })
    .await
}
