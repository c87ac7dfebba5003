//! Sends the state file of each VM of a switchover.

use bellwether_controller_steps::dr as steps;
use bellwether_core::Vm;
use bellwether_core::storage::catalog::DEFAULT_STORAGE;
use bellwether_proto::v1;
use bellwether_proto::v1::replica_frame::Kind;
use bellwether_types::VmId;
use futures::TryStreamExt;
use futures::future::try_join3;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;

use super::sender::{Subject, next_frame, subjects, unexpected_output};
use super::status::capacity;
use super::stream::{Stream, input};
use super::switch::{Switch, next_pieces};
use crate::backup::mover::{Job, Mover};
use crate::base::commit::{Leading, refusal};
use crate::base::error::Error;
use crate::dr::jobs;

/// A pre-copy is assumed to be at least this fast, in case the link was measured during a stall.
const PRE_COPY_BYTES_PER_S_MIN: u64 = 1 << 20;

/// Waits for a switchover, and returns once all its VMs are stopped and their memory is sent.
pub async fn run(stream: &Stream) -> Result<(), Error> {
    let (controller, replication) = (&stream.controller, &stream.replication);
    let site = Leading::of(controller);
    let Some(switch) = steps::await_copying(&site, replication).await? else { return Ok(()) };
    let subjects = subjects(&controller.state(), replication.vms.keys());
    let subjects = subjects.map_err(|obstacle| Error::aborted(obstacle.to_string()))?;
    let capacity = capacity(controller, replication).map(|it| it.bytes_per_s);
    let disks_bytes_per_s = stream.flow.figures().demand.link_bytes_per_s;
    let running = subjects.iter().filter(|subject| subject.is_running());
    let all_mib: u64 = running.map(|subject| subject.vm.spec.memory_mib).sum();
    // The VMs of a switchover wait for each other, so one VM's failure must be noticed at once. `try_join_all` would
    // not do: with many futures, it reports a failure only after all earlier futures have finished.
    let members = FuturesUnordered::new();
    for subject in &subjects {
        let share = MemoryShare { own_mib: subject.vm.spec.memory_mib, all_mib };
        let rate = pre_copy_rate(capacity, disks_bytes_per_s, share);
        let memory = send_memory(stream, &switch, subject, rate);
        members.push(steps::hand_over(&site, &switch, &subject.vm, memory));
    }
    members.try_collect().await
}

/// The memory of one VM, and of all running VMs of its switchover.
#[derive(Clone, Copy)]
struct MemoryShare {
    own_mib: u64,
    all_mib: u64,
}

/// The expected rate of a VM's pre-copy over the link, which is used to predict the downtime. The VMs share the
/// bandwidth that disk replication leaves free, in proportion to their memory sizes. `None` if the link's capacity is
/// unknown.
fn pre_copy_rate(capacity: Option<u64>, disks_bytes_per_s: u64, share: MemoryShare) -> Option<u64> {
    let capacity = capacity?;
    let free = capacity.saturating_sub(disks_bytes_per_s).max(capacity / 2);
    let per_mib = free / share.all_mib.max(1);
    Some(per_mib.saturating_mul(share.own_mib).max(PRE_COPY_BYTES_PER_S_MIN))
}

async fn send_memory(
    stream: &Stream,
    switch: &Switch,
    subject: &Subject,
    bytes_per_s: Option<u64>,
) -> Result<(), Error> {
    let (site, vm) = (Leading::of(&stream.controller), &subject.vm);
    let state_key = jobs::state_key(&stream.controller)?;
    let storage = stream.controller.state().storage(DEFAULT_STORAGE).map_err(refusal)?;
    let storage = storage.path.display().to_string();
    let job = Job::Mirror(v1::MirrorJob { vm_id: vm.id.to_string(), state_key, storage });
    let mut mover = subject.start(&stream.controller, job).await?;
    switch.update(vm.id, |member| {
        member.memory.total_bytes = vm.spec.memory_mib << 20;
        member.memory.bytes_per_s = bytes_per_s;
    });
    let sealing = steps::seal(&site, switch, vm);
    let feeding = feed(switch, vm.id, mover.sender());
    try_join3(sealing, feeding, relay(stream, switch, vm, &mut mover)).await.map(drop)
}

/// Tells the mover what to send: first all pieces of the pre-copy, and then the rest of the sealed state file.
async fn feed(switch: &Switch, vm: VmId, mover: mpsc::Sender<v1::MoverInput>) -> Result<(), Error> {
    let frame = |kind| v1::MoverInput { kind: Some(input(kind)) };
    while let Some(pieces) = next_pieces(switch, vm).await {
        let _explained_by_the_output = mover.send(frame(Kind::Pieces(pieces))).await;
    }
    let file = switch.until(|shared| shared.members.get(&vm)?.file.clone()).await;
    let _explained_by_the_output = mover.send(frame(Kind::MirrorRest((&file).into()))).await;
    Ok(())
}

/// Relays the mover's frames until the whole file is sent.
async fn relay(stream: &Stream, switch: &Switch, vm: &Vm, mover: &mut Mover) -> Result<(), Error> {
    loop {
        match next_frame(mover, &vm.spec.name).await? {
            Kind::Memory(range) => {
                switch.update(vm.id, |it| it.memory.sent_bytes += range.data.len() as u64);
                stream.send(Kind::Memory(range)).await?;
            }
            // A `Mark` frame asks the receiver to flush and acknowledge the memory so far. Drop these frames once the
            // VMs are being stopped: nothing waits for the acknowledgement any more, and the flush would add to the
            // downtime.
            Kind::Mark(_) if !switch.is_copying() => {}
            mark @ Kind::Mark(_) => stream.send(mark).await?,
            sealed @ Kind::Sealed(_) => return stream.send(sealed).await,
            _ => return Err(unexpected_output(&vm.spec.name)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vms_share_the_bandwidth_that_the_disks_leave_free() {
        const MIB: u64 = 1 << 20;
        let all = MemoryShare { own_mib: 64, all_mib: 64 };
        let quarter = MemoryShare { own_mib: 256, all_mib: 1024 };
        assert_eq!(pre_copy_rate(None, MIB, all), None, "an unknown link is no limit");
        assert_eq!(pre_copy_rate(Some(40 * MIB), 8 * MIB, quarter), Some(8 * MIB));
        assert_eq!(pre_copy_rate(Some(40 * MIB), 90 * MIB, all), Some(20 * MIB));
        assert_eq!(pre_copy_rate(Some(1), 0, all), Some(PRE_COPY_BYTES_PER_S_MIN));
    }
}
