//! The fencer does not allocate after startup, so neither memory pressure nor an allocator lock can delay it. This
//! is the only test in this binary, because the allocations of all threads are counted.

mod common;

use std::alloc::System;

use bellwether_fencer::fencer::Fencer;
use common::{MS, Node, Wire, now_ns};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Runs `steps` steps, and counts their allocations.
fn allocations(fencer: &mut Fencer, steps: usize) -> usize {
    let region = Region::new(ALLOCATOR);
    (0..steps).for_each(|_| fencer.step());
    let change = region.change();
    change.allocations + change.reallocations
}

#[test]
fn fencer_steps_never_allocate_even_with_overdue_vmms_or_corrupt_files() {
    let node = Node::new();
    let mut fencer = Fencer::prepare(&node.config()).unwrap();
    let (mut wire, watchdog) = Wire::new();
    fencer.arm(watchdog);
    let vmms: Vec<_> = (0..50).map(|number| node.vmm(number, "lease")).collect();
    let grants = node.grants();
    let mut overdue = node.vmm(100, "lease");
    let corrupt = node.vmm(101, "storage");

    let region = Region::new(ALLOCATOR);
    drop(std::hint::black_box(vec![1]));
    assert_eq!(region.change().allocations, 1, "the allocator counts allocations");

    // Start with valid leases, and with permission to pet the watchdog. Later, the fencer must kill a VMM whose lease
    // has expired, and then read a corrupt `incarnation.json` and a corrupt `fencer/grant`.
    let deadline = now_ns() + 10_000 * MS;
    for vmm in &vmms {
        vmm.page.grant(7, deadline).unwrap();
    }
    overdue.page.grant(7, deadline).unwrap();
    grants.grant(1, now_ns() + 900 * MS).unwrap();
    assert_eq!(allocations(&mut fencer, 20), 0);
    overdue.page.grant(8, 1).unwrap();
    assert_eq!(allocations(&mut fencer, 1), 0);
    assert!(overdue.was_killed());
    std::fs::write(corrupt.home().join("incarnation.json"), "{").unwrap();
    std::fs::write(node.dir.path().join("fencer/grant"), vec![0; 4096]).unwrap();
    assert_eq!(allocations(&mut fencer, 20), 0);
    assert!(wire.bytes().starts_with('.'), "the fencer petted the watchdog meanwhile");
}
