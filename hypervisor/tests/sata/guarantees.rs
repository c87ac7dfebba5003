//! Fencing, limits, change tracking, storage errors and migration hold for SATA as they do for virtio.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bellwether_statefile::Section;
use bellwether_test_support::wait::eventually;
use bellwether_tracking::Owner;
use bellwether_vmm::base::gate::Hold;
use bellwether_vmm::devices::ahci::{AhciV1, DeviceV1};
use bellwether_vmm::devices::block::{DiskController, Mirror, OldContent};
use bellwether_vmm::devices::counters::DISK_WRITES;
use bellwether_vmm::devices::pci::PciDevice;
use bellwether_vmm::devices::saved::{SavedDevice, decode, encode};
use tempfile::{NamedTempFile, tempdir};

use super::disk::{MIB, PORT, image, read, started};
use super::hba::*;

/// Disk options for a rate limit that allows one request immediately, and the next after a second.
const SLOW: &str = ",iops=1,burst-ms=1";

/// Prepares NCQ writes in the first slots. Each fills its own 4 KiB with its slot number plus 1. Returns the slot
/// mask.
fn prepare_writes(hba: &Hba, slots: u64) -> u32 {
    for slot in 0..slots {
        hba.put(DATA + 4096 * slot, &[slot as u8 + 1; 4096]);
        hba.prepare_queued(PORT, slot, WRITE_QUEUED, 8 * slot);
    }
    u32::MAX >> (32 - slots)
}

/// A mask of the command slots whose writes, as set up by `prepare_writes`, have reached the disk.
fn written(image: &NamedTempFile) -> u32 {
    let is_written = |slot: &u64| read(image, 8 * slot, 4096) == [*slot as u8 + 1; 4096];
    (0..32).filter(is_written).map(|slot| 1 << slot).sum()
}

/// Creates a second AHCI controller on the same memory and disk image, and restores `state` into it.
fn restored(hba: &Hba, image: &NamedTempFile, state: &AhciV1) -> Hba {
    let next = Hba::on(Arc::clone(&hba.ram));
    next.attach(image.path(), "bus=sata");
    next.pause();
    next.ahci.restore(state).unwrap();
    assert_eq!(next.ahci.save(), *state);
    next
}

#[test]
fn nothing_is_written_or_completed_while_the_gate_is_closed() {
    let image = image(MIB);
    let (hba, disk) = started(&image, "");
    let slots = prepare_writes(&hba, 8);
    // A vCPU may still issue commands just after the vCPU gate has closed.
    hba.pause();
    hba.issue_queued(PORT, slots);
    hba.ahci.wake();
    disk.drain();
    assert_eq!((written(&image), hba.get(PORT, SACT)), (0, slots));
    hba.resume();
    assert_eq!((hba.wait(PORT), written(&image)), (Ok(()), slots));
}

#[test]
fn only_the_writes_that_the_standby_has_reach_the_disk() {
    let image = image(MIB);
    let (hba, _disk) = started(&image, "");
    let (barrier, slots) = (&hba.gate.barrier, prepare_writes(&hba, 2));
    barrier.cut();
    barrier.acknowledge();
    hba.issue_queued(PORT, 1);
    barrier.cut();
    let standbys = hba.ahci.save();
    hba.issue_queued(PORT, 2);
    barrier.acknowledge();
    eventually("the first write completes", || hba.get(PORT, SACT) & 1 == 0);
    hba.pause();
    assert_eq!((written(&image), standbys.ports[1].registers.queued), (1, 1));
    hba.resume();
    barrier.open();
    assert_eq!((hba.wait(PORT), written(&image)), (Ok(()), slots));
}

#[test]
fn nothing_is_written_after_the_lease_has_ended() {
    let image = image(MIB);
    let (hba, _disk) = started(&image, ",cache=host");
    let (checks, is_renewed) = (Arc::new(AtomicU32::new(0)), Arc::new(AtomicBool::new(false)));
    let (count, renewed) = (Arc::clone(&checks), Arc::clone(&is_renewed));
    hba.gate.set_permit(Box::new(move || {
        count.fetch_add(1, Ordering::SeqCst) < 9 || renewed.load(Ordering::SeqCst)
    }));
    hba.issue_queued(PORT, prepare_writes(&hba, 32));
    eventually("the lease is not checked", || checks.load(Ordering::SeqCst) > 100);
    hba.pause();
    let done = written(&image);
    assert!((1..9).contains(&done.count_ones()), "{done:#x}");
    assert_eq!(hba.get(PORT, SACT), !done);
    is_renewed.store(true, Ordering::SeqCst);
    hba.resume();
    assert_eq!((hba.wait(PORT), written(&image)), (Ok(()), !0));
}

#[test]
fn iops_limit_delays_commands_and_written_bytes_are_counted() {
    let image = image(MIB);
    let (hba, _disk) = started(&image, ",iops=200,burst-ms=1");
    let (begun, counted) = (Instant::now(), DISK_WRITES.bytes());
    hba.issue_queued(PORT, prepare_writes(&hba, 32));
    assert_eq!(hba.wait(PORT), Ok(()));
    assert!(begun.elapsed() >= Duration::from_millis(150), "{:?}", begun.elapsed());
    assert!(DISK_WRITES.bytes() - counted >= 32 * 4096);
}

#[test]
fn a_write_triggers_tracking_copy_before_write_and_mirroring() {
    let (image, copy, directory) = (image(8 * MIB), image(0), tempdir().unwrap());
    let (hba, block) = started(&image, "");
    let write = |value| {
        hba.put(DATA, &[value; 512]);
        assert_eq!(hba.execute(PORT, &ata(WRITE_DMA_EXT, 0, 8192, 1), &[(DATA, 512)]), Ok(()));
    };
    write(1);
    let (disk, claim) = (block.disk(), directory.path().join("vm.claim"));
    disk.tracker().set_owner(Owner { claim, epoch: 1, previous_epoch: None });
    let cut = |since| disk.tracker().cut(disk.file(), disk.bytes(), "backup", since);
    let first = cut(None);
    disk.keep_old(Some(Arc::new(OldContent::new(copy.reopen().unwrap(), 8 * MIB).unwrap())));
    let mirror = Arc::new(Mirror::new(0));
    disk.set_mirror(Some(Arc::clone(&mirror)));
    write(2);
    let changed = cut(Some(&first.token)).changed.unwrap();
    assert!(changed.any(&(4 * MIB..4 * MIB + 512)) && changed.bytes() == changed.block_bytes());
    assert_eq!((read(&copy, 8192, 1)[0], read(&image, 8192, 1)[0]), (1, 2));
    assert!(mirror.ask() > 0);
}

#[test]
fn commands_that_wait_for_a_limit_continue_after_a_migration_or_a_disk_move() {
    for is_move in [false, true] {
        let (source, target) = (image(MIB), image(MIB));
        let (mut hba, _disk) = started(&source, SLOW);
        let slots = prepare_writes(&hba, 16);
        hba.issue_queued(PORT, slots);
        eventually("nothing completes", || hba.get(PORT, SACT) != slots);
        hba.pause();
        let waiting = hba.get(PORT, SACT);
        assert!(waiting != 0 && written(&source) == slots & !waiting);
        if is_move {
            hba.ahci.replace(&hba.open(target.path(), "bus=sata"));
        } else {
            hba = restored(&hba, &target, &hba.ahci.save());
        }
        assert!(hba.ahci.is_interrupting());
        hba.resume();
        assert_eq!(hba.wait(PORT), Ok(()));
        assert_eq!((written(&source), written(&target)), (slots & !waiting, waiting), "each once");
    }
}

#[test]
fn storage_error_pauses_the_guest_and_the_command_is_retried_after_a_restore() {
    let image = image(MIB);
    let (hba, _disk) = started(&image, "");
    image.as_file().set_len(0).unwrap();
    hba.put(DATA, &[7; 512]);
    hba.prepare(PORT, 3, &ata(READ_DMA_EXT, 0, 9, 1), &[(DATA, 512)]);
    hba.set(PORT, CI, 8);
    eventually("the guest is not paused", || hba.gate.is_held(Hold::DiskError));
    hba.pause();
    assert_eq!((hba.get(PORT, CI), hba.get(PORT, IS)), (8, 0));
    image.as_file().set_len(MIB).unwrap();
    let next = restored(&hba, &image, &hba.ahci.save());
    next.resume();
    assert_eq!((next.wait(PORT), next.bytes(DATA, 512)), (Ok(()), vec![0; 512]));

    let (hba, _disk) = started(&image, ",on-error=report");
    image.as_file().set_len(0).unwrap();
    assert_eq!(hba.ask(PORT, &ata(READ_DMA_EXT, 0, 9, 1)), Err(0x40));
    assert!(hba.gate.is_open());
}

/// A driver abandons its pending commands by restarting the port, reinitialising the controller or disabling bus
/// mastering. They must never run: the driver may reuse their buffers, and an abandoned write could overwrite a later
/// one.
#[test]
fn abandoned_commands_are_never_executed() {
    let stops: [fn(&Hba); 3] = [
        |hba| hba.restart(PORT),
        Hba::initialise,
        |hba| [2, 6].into_iter().for_each(|command| hba.ahci.config_write(4, &[command])),
    ];
    for stop in stops {
        let image = image(MIB);
        let (hba, _disk) = started(&image, "");
        hba.pause();
        hba.issue_queued(PORT, prepare_writes(&hba, 8));
        stop(&hba);
        hba.resume();
        hba.restart(PORT);
        assert_eq!((hba.execute(PORT, &ata(0xea, 0, 0, 0), &[]), written(&image)), (Ok(()), 0));
    }
}

#[test]
fn saved_state_with_mismatched_devices_or_invalid_registers_is_refused() {
    let image = image(MIB);
    let (hba, _disk) = started(&image, "");
    let edits: [fn(&mut AhciV1); 5] = [
        |state| state.ports.truncate(1),
        |state| state.ports[1].device = DeviceV1::Cd(Default::default()),
        |state| state.ports[1].registers.current_slot = 32,
        |state| state.ports[0].registers.command_list = u64::MAX,
        |state| state.config.clear(),
    ];
    for edit in edits {
        let mut state = hba.ahci.save();
        edit(&mut state);
        assert!(hba.ahci.restore(&state).is_err());
    }
}

/// The golden state has four queued writes, a disk without write cache, and a locked CD drive with an error to report.
#[test]
fn the_golden_state_is_restored_and_keeps_working() {
    let image = image(MIB);
    let hba = Hba::new();
    let slots = prepare_writes(&hba, 4);
    let bytes = include_bytes!("../golden/devices/ahci.v1").to_vec();
    let golden = Section { kind: "ahci".into(), version: 1, bytes };
    let hba = restored(&hba, &image, &decode(&golden).unwrap());
    assert!(encode(None, &hba.ahci.save()).unwrap() == golden);
    hba.resume();
    assert_eq!((hba.wait(PORT), written(&image)), (Ok(()), slots));
    assert_eq!(hba.ask(PORT, &ata(IDENTIFY, 0, 0, 0)).unwrap()[2 * 85] & 0x20, 0);
    assert_eq!(hba.ask(0, &packet(&[0x03, 0, 0, 0, 18])).unwrap()[12], 0x3a);
    assert_eq!(hba.ask(0, &packet(&[0x1b, 0, 0, 0, 2])), Err(0x50));
}
