//! The balloon device as seen by its driver, and its effect on guest memory.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use crate::attack::{DATA, Descriptor, RAM, WRITE, at, queue, used, write_queue};
use crate::common::{Config, Vmm};
use bellwether_memory::GuestRam;
use bellwether_proto::v1::{AbortPreCopyRequest, PreCopyRequest};
use bellwether_test_support::wait::eventually;
use bellwether_vmm::base::gate::{Gate, Hold};
use bellwether_vmm::devices::balloon::{Balloon, QUEUES, Stats};
use bellwether_vmm::devices::virtio::{Link, Msix, VirtioDevice};
use bellwether_vmm::kvm::Vm;
use vm_memory::{Bytes, GuestAddress};

const HALF: u64 = RAM / 2;
const MIB: u64 = 1 << 20;
/// `VIRTIO_BALLOON_F_FREE_PAGE_HINT`.
const HINTS: u64 = 1 << 3;

struct Rig {
    balloon: Balloon,
    ram: Arc<GuestRam>,
    _vm: Vm,
}

impl Rig {
    fn new() -> Self {
        let ram = Arc::new(GuestRam::new(RAM).unwrap());
        let vm = Vm::new(&ram).unwrap();
        let link = Link::new(Msix::new(Arc::clone(&vm.irq), QUEUES + 1).unwrap(), QUEUES);
        let gate = Arc::new(Gate::new());
        gate.release(Hold::NotStarted);
        let balloon = Balloon::new(Arc::clone(&ram), gate, link).unwrap();
        Self { balloon, ram, _vm: vm }
    }

    /// Fills the upper half of memory, and returns the resident size afterwards.
    fn fill(&self) -> u64 {
        self.ram.memory().write_slice(&[7; HALF as usize], GuestAddress(HALF)).unwrap();
        self.ram.resident_bytes().unwrap()
    }

    fn give(&self, index: usize, descriptor: Descriptor) {
        self.give_as(0, index, descriptor);
    }

    /// Submits `descriptor` on queue `index`, as a driver that has negotiated `features`.
    fn give_as(&self, features: u64, index: usize, descriptor: Descriptor) {
        write_queue(&self.ram, &[descriptor], &[0], 1);
        let mut queues: Vec<_> = (0..QUEUES).map(|_| None).collect();
        queues[index] = Some(queue());
        self.balloon.activate(1 << 32 | features, queues);
        self.balloon.queue_events()[index].write(1).unwrap();
    }
}

#[test]
fn inflated_and_reported_pages_are_released_to_the_host() {
    let rig = Rig::new();
    // Guests list the pages in descending order.
    let pages: Vec<u8> =
        (HALF / 4096..RAM / 4096).rev().flat_map(|page| (page as u32).to_le_bytes()).collect();
    rig.ram.memory().write_slice(&pages, GuestAddress(DATA)).unwrap();
    let before = rig.fill();
    rig.give(0, at(DATA, pages.len() as u32, 0, 0));
    eventually("the buffer comes back", || used(&rig.ram) == 1);
    assert!(rig.ram.resident_bytes().unwrap() <= before - HALF + 64 * 1024);
    // Without the hinting feature, a driver may report free pages on queue 3 or 4. With it, queue 3 carries hints.
    for (features, queue, is_taken) in
        [(0, 3, true), (0, 4, true), (HINTS, 4, true), (HINTS, 3, false)]
    {
        rig.balloon.reset();
        let before = rig.fill();
        rig.give_as(features, queue, at(HALF, HALF as u32, WRITE, 0));
        eventually("the buffer comes back", || used(&rig.ram) == 1);
        let is_less = rig.ram.resident_bytes().unwrap() <= before - HALF + 64 * 1024;
        let first: u64 = rig.ram.memory().read_obj(GuestAddress(HALF)).unwrap();
        assert_eq!((is_less, first == 0), (is_taken, is_taken), "queue {queue} of {features}");
    }
}

#[test]
fn the_target_reaches_the_guest_and_its_statistics_reach_the_host() {
    let rig = Rig::new();
    rig.balloon.set_target(HALF);
    let mut config = [0; 8];
    rig.balloon.read_config(0, &mut config);
    assert_eq!(config, [0, 1, 0, 0, 0, 0, 0, 0]);
    rig.balloon.write_config(4, &[3, 0, 0, 0]);
    assert_eq!(rig.balloon.target_and_actual(), (HALF, 3 * 4096));
    // One statistic: the tag for free memory, with the value 5.
    rig.ram.memory().write_slice(&[4, 0, 5, 0, 0, 0, 0, 0, 0, 0], GuestAddress(DATA)).unwrap();
    rig.give(2, at(DATA, 10, 0, 0));
    eventually("the statistics", || {
        rig.balloon.stats() == Some(Stats { free: 5, ..Stats::default() })
    });
    // When the host reads the statistics, the device returns the buffer. That asks the guest for new statistics.
    eventually("the buffer comes back", || used(&rig.ram) == 1);
}

/// Parses the guest's report on the pages that it had hinted as free: how many kept their contents, and how many were
/// zeroed.
fn kept_and_lost(line: &str) -> (u64, u64) {
    let mut numbers = line.split(['=', ' ']).filter_map(|word| word.parse().ok());
    (numbers.next().unwrap(), numbers.next().unwrap())
}

#[tokio::test]
async fn pre_copy_skips_hinted_pages_unless_the_guest_reuses_them() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut config = Config::new();
    config.spec().cmdline.push_str(" balloon=2");
    let mut source = Vmm::running(directory.path(), &config, 1).await;
    let mut console = source.console().await;
    console.wait_for("pattern ").await;
    // The pre-copy does not wait for free page hints. Slow it down, so that the hints arrive before much memory is
    // written.
    let request = |generation| PreCopyRequest {
        directory: directory.path().display().to_string(),
        generation,
        finish_anyway: true,
        rate_bytes_per_s: 16 * MIB,
        ..Default::default()
    };
    source.client.pre_copy(request(2)).await.unwrap();
    let hinted = console.wait_for("balloon hinted=").await;
    let hinted: u64 = hinted.split_once('=').unwrap().1.parse().unwrap();
    assert!(hinted > 40 * MIB / 4096, "{hinted}");
    source.client.abort_pre_copy(AbortPreCopyRequest {}).await.unwrap();
    let (kept, lost) = kept_and_lost(&console.wait_for("balloon kept=").await);
    assert_eq!((kept, lost), (hinted, 0), "an aborted pre-copy must not discard hinted pages");

    source.client.pre_copy(request(3)).await.unwrap();
    console.wait_for("balloon hinted=").await;
    let file = source.save(directory.path(), 3).await.unwrap().file.unwrap();
    let written = std::fs::metadata(&file.path).unwrap().blocks() * 512;
    assert!(
        written < 32 * MIB,
        "{written} bytes were written of a guest that uses a fifth of that"
    );
    let mut target = Vmm::created(directory.path(), &config).await;
    target.load(&file).await.unwrap();
    source.stop().await;
    target.start(2).await.unwrap();
    let mut console = target.console().await;
    let (kept, lost) = kept_and_lost(&console.wait_for("balloon kept=").await);
    assert!(kept + lost == hinted && kept >= hinted / 8 && lost > hinted / 2, "{kept} {lost}");
    // The rest of the guest's memory is unchanged.
    for _ in 0..2 {
        console.wait_for("pattern ").await;
    }
}
