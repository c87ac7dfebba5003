//! Shuts an earlier runner out of the storage if that runner has stopped writing its claim. That is decided by
//! `QuietWatch`, as in the real agent.

use bellwether_lease::promise::{Holder, QuietWatch};
use bellwether_types::{Epoch, VmId};

use super::Agent;
use crate::kernel::MS;
use crate::storage::IoError;
use crate::wire::claim_path;

impl Agent {
    pub(super) async fn shut_out(
        &self,
        vm: VmId,
        disk: &str,
        epoch: Epoch,
        pause_ms: u32,
    ) -> Result<(), IoError> {
        let (world, host) = (&self.world, self.host());
        if world.cluster.is_ceph {
            return Ok(());
        }
        let read = || world.storage.read_owned_claim(host, claim_path(vm));
        let Some(first) = read().await?.filter(|slot| slot.record.epoch < epoch) else {
            return Ok(());
        };
        let pause_ms = first.promise.map_or(pause_ms, |promise| promise.pause_ms);
        let mut watch = QuietWatch::new(pause_ms, first.serial, world.kernel.boottime(host));
        loop {
            world.sleep(host, u64::from(watch.interval_ms()) * MS).await;
            let Some(slot) = read().await? else { return Ok(()) };
            match watch.see(slot.serial, world.kernel.boottime(host)) {
                Holder::Undecided => {}
                Holder::Writing => {
                    world.hit("ownership", "holder writes");
                    return Ok(());
                }
                Holder::Quiet => break,
            }
        }
        for path in [disk.to_owned(), claim_path(vm)] {
            world.storage.change_owner(host, path).await?;
        }
        world.hit("ownership", "shut out");
        let name = world.committed(|state| state.vm_name(vm));
        world.say(format!("n{}", self.node), format!("shuts the old runner of VM {name} out"));
        Ok(())
    }
}
