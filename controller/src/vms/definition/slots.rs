//! Chooses slots for the devices of a definition that name none, so that they do not take one that another has asked for.

use bellwether_proto::v1;
use bellwether_types::vm::Spec;
use bellwether_types::{DISKS_MAX, NICS_MAX};

/// The devices of a new VM. A slot that follows from the position stays unset.
pub fn choose_for_new_vm(disks: &mut [v1::Disk], nics: &mut [v1::Nic]) {
    choose(disks.iter_mut().map(|disk| &mut disk.slot).collect(), DISKS_MAX);
    choose(nics.iter_mut().map(|nic| &mut nic.slot).collect(), NICS_MAX);
}

/// The devices that `changes` adds to a VM. The cluster adds them one by one, and does not look at the later ones.
pub fn choose_for_additions(spec: &Spec, changes: &mut v1::HardwareChanges) {
    let mut taken = Vec::from_iter(changes.set_disks.iter().filter_map(|disk| disk.slot));
    for (position, disk) in spec.disks.iter().enumerate() {
        taken.push(disk.slot_at(position) as u32);
    }
    avoid(changes.add_disks.iter_mut().map(|disk| &mut disk.slot).collect(), taken, DISKS_MAX);

    let mut taken = Vec::from_iter(changes.set_nics.iter().filter_map(|nic| nic.slot));
    for (position, nic) in spec.nics.iter().enumerate() {
        taken.push(nic.slot_at(position) as u32);
    }
    avoid(changes.add_nics.iter_mut().map(|nic| &mut nic.slot).collect(), taken, NICS_MAX);
}

fn choose(slots: Vec<&mut Option<u32>>, slots_max: usize) {
    let mut taken = Vec::from_iter(slots.iter().filter_map(|slot| **slot));
    let mut after_earlier = 0;
    for (position, slot) in (0_u32..).zip(slots) {
        if slot.is_none() {
            // Validation refuses a VM with too many devices.
            let Some(free) = first_free(&taken, after_earlier, slots_max) else { return };
            taken.push(free);
            if free != position {
                *slot = Some(free);
            }
        }
        after_earlier = after_earlier.max(slot.unwrap_or(position).saturating_add(1));
    }
}

/// Leaves the choice to the cluster unless one of the added devices has asked for a slot.
fn avoid(added: Vec<&mut Option<u32>>, mut taken: Vec<u32>, slots_max: usize) {
    if added.iter().all(|slot| slot.is_none()) {
        return;
    }
    let after_existing = taken.iter().max().map_or(0, |last| last.saturating_add(1));
    taken.extend(added.iter().filter_map(|slot| **slot));
    for slot in added {
        if slot.is_none() {
            *slot = first_free(&taken, after_existing, slots_max);
            taken.extend(*slot);
        }
    }
}

/// Prefers a slot from `start` on, because a guest numbers devices in slot order.
fn first_free(taken: &[u32], start: u32, slots_max: usize) -> Option<u32> {
    let end = slots_max as u32;
    (start..end).chain(0..end).find(|slot| !taken.contains(slot))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_added_device_leaves_a_later_one_its_slot() {
        let mut added = [None, Some(1), None];
        avoid(added.iter_mut().collect(), vec![0], 8);
        assert_eq!(added, [Some(2), Some(1), Some(3)]);

        let mut added = [None, None];
        avoid(added.iter_mut().collect(), vec![0], 8);
        assert_eq!(added, [None, None]);
    }
}
