//! KVM's memory slots and their dirty log, tested with a guest of seven instructions. Both modes of the log are
//! covered: cleared when it is read, and cleared in a separate step.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bellwether_memory::{DirtyLog, GuestRam, StopSignal, take_dirty};
use bellwether_types::vm::{Display, Hardware, MachineType};
use bellwether_vmm::base::layout;
use bellwether_vmm::base::layout::{FLASH, VIDEO_RAM};
use bellwether_vmm::kvm::dirty::{KvmDirtyLog, Protection};
use bellwether_vmm::kvm::{GuestBus, GuestEnd, RunOutcome, Vm};
use vm_memory::{Bytes, GuestAddress};

const CODE: u32 = 0x1000;
/// Writes ECX to every second page, 16 times, starting at the address in EBX. Then exits by a write to port 0x10.
const PROGRAM: [u8; 19] = [
    0xb9, 0x10, 0x00, 0x00, 0x00, // mov ecx, 16
    0x89, 0x0b, // mov [ebx], ecx
    0x81, 0xc3, 0x00, 0x20, 0x00, 0x00, // add ebx, 0x2000
    0x49, // dec ecx
    0x75, 0xf5, // jnz
    0xe6, 0x10, // out 0x10, al
    0xf4, // hlt
];

const NOTHING: [u64; 0] = [];

/// A bus that ends the run at a write to port 0x10, and counts MMIO writes.
#[derive(Default)]
struct Port(AtomicUsize);

impl GuestBus for Port {
    fn port_read(&self, _: u16, _: &mut [u8]) {}

    fn port_write(&self, port: u16, _: &[u8]) -> Option<GuestEnd> {
        (port == 0x10).then_some(GuestEnd::Shutdown)
    }

    fn memory_read(&self, _: u64, _: &mut [u8]) {}

    fn memory_write(&self, _: u64, _: &[u8]) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

struct Guest {
    vm: Vm,
    ram: Arc<GuestRam>,
    vcpu: bellwether_vmm::kvm::Vcpu,
}

impl Guest {
    fn new() -> Self {
        Self::on(GuestRam::new(4 << 20).unwrap())
    }

    fn pc() -> Self {
        let (machine, display) = (MachineType::Pc1, Display::Vga);
        let regions =
            layout::memory_regions(4 << 20, &Hardware { machine, display, ..<_>::default() });
        Self::on(GuestRam::with_regions(&regions.unwrap()).unwrap())
    }

    fn on(ram: GuestRam) -> Self {
        let ram = Arc::new(ram);
        ram.memory().write_slice(&PROGRAM, GuestAddress(CODE.into())).unwrap();
        let vm = Vm::new(&ram).unwrap();
        let mut vcpu = vm.create_vcpu(0).unwrap();
        vcpu.set_cpuid(vm.guest_cpuid(0, 1).unwrap()).unwrap();
        Self { vm, ram, vcpu }
    }

    /// Runs the guest's writes, starting at this page. Returns how many of them caused an MMIO exit.
    fn write_from(&mut self, page: u32) -> usize {
        let port = Port::default();
        self.vcpu.set_pvh_entry(CODE, page * 4096).unwrap();
        loop {
            match self.vcpu.run(&port).unwrap() {
                RunOutcome::Ended(GuestEnd::Shutdown) => return port.0.into_inner(),
                RunOutcome::Ended(end) => panic!("{end:?}"),
                RunOutcome::Continue | RunOutcome::Interrupted => {}
            }
        }
    }

    fn word_at(&self, address: u64) -> u32 {
        self.ram.memory().read_obj(GuestAddress(address)).unwrap()
    }

    fn take_dirty(&self, log: &KvmDirtyLog) -> Vec<u64> {
        take_dirty(&self.ram, log, &StopSignal::default()).unwrap().pages().collect()
    }

    /// Returns the dirty pages from page 256 on.
    fn logged(&self, log: &KvmDirtyLog) -> Vec<u64> {
        let mut words = vec![0u64; (self.ram.size() / 4096 / 64) as usize];
        log.collect(0).unwrap().into_iter().for_each(|(number, word)| words[number] = word);
        (256..1024)
            .filter(|page| words[page / 64] >> (page % 64) & 1 == 1)
            .map(|p| p as u64)
            .collect()
    }
}

fn every_other(from: u64) -> Vec<u64> {
    (from..from + 32).step_by(2).collect()
}

#[test]
#[ignore = "needs a real KVM"]
fn with_manual_protection_a_page_stays_dirty_until_it_is_cleared() {
    let mut guest = Guest::new();
    let log = guest.vm.start_dirty_log().unwrap();
    assert_ne!(log.protection(), Protection::OnRead, "KVM has manual protection since Linux 5.3");
    log.clear(0, 0, &[u64::MAX; 16]).unwrap();
    assert_eq!(guest.logged(&log), NOTHING);
    guest.write_from(256);
    assert_eq!(guest.logged(&log), every_other(256));
    assert_eq!(guest.logged(&log), every_other(256), "reading clears nothing");
    // Word 4 of the bitmap covers pages 256 to 319. This clears two of the written pages.
    log.clear(0, 4, &[0b0101]).unwrap();
    assert_eq!(guest.logged(&log), every_other(256)[2..]);
    guest.write_from(256);
    assert_eq!(guest.logged(&log), every_other(256), "cleared pages are tracked again");
    drop(log);
    guest.write_from(400);
    let log = guest.vm.start_dirty_log().unwrap();
    log.clear(0, 0, &[u64::MAX; 16]).unwrap();
    assert_eq!(guest.logged(&log), NOTHING, "a stopped log records nothing");
}

#[test]
#[ignore = "needs a real KVM"]
fn a_second_log_is_refused_until_the_first_is_stopped() {
    let mut guest = Guest::new();
    let late = guest.vm.start_dirty_log_on_read().unwrap();
    let refused = guest.vm.start_dirty_log().err().expect("only one log can be active");
    assert!(refused.to_string().contains("earlier pre-copy"), "{refused}");
    drop(late);
    let log = guest.vm.start_dirty_log_on_read().unwrap();
    let _before = guest.logged(&log);
    guest.write_from(256);
    assert_eq!(guest.logged(&log), every_other(256));
}

#[test]
#[ignore = "needs a real KVM"]
fn without_manual_protection_reading_the_log_clears_it() {
    let mut guest = Guest::new();
    let log = guest.vm.start_dirty_log_on_read().unwrap();
    assert_eq!(log.protection(), Protection::OnRead);
    let _before = guest.logged(&log);
    guest.write_from(256);
    assert_eq!(guest.logged(&log), every_other(256));
    assert_eq!(guest.logged(&log), NOTHING);
    log.clear(0, 4, &[u64::MAX]).unwrap();
    guest.write_from(300);
    assert_eq!(guest.logged(&log), every_other(300));
}

#[test]
#[ignore = "needs a real KVM"]
fn vga_and_flash_writes_exit_and_adjacent_ram_is_logged() {
    let mut guest = Guest::pc();
    // With nested paging, KVM also logs a page that is first mapped for a read, so the code's page is mapped before.
    guest.write_from(256);
    let log = guest.vm.start_dirty_log().unwrap();
    guest.take_dirty(&log);
    assert_eq!([guest.write_from(0x90), guest.write_from(0xb0)], [8, 8]);
    assert_eq!(guest.take_dirty(&log), [&every_other(0x90)[..8], &every_other(0xc0)[..8]].concat());
    assert_eq!(guest.take_dirty(&log), NOTHING);
    // These writes cross the end of the flash's variable store.
    assert_eq!(guest.write_from(0xffc80), 16);
    assert_eq!([guest.word_at(FLASH + 0x8_0000), guest.word_at(FLASH + 0x8_4000)], [0, 0]);
}

#[test]
#[ignore = "needs a real KVM"]
fn video_ram_follows_its_bar_and_loses_no_dirty_page() {
    const FIRST_PAGE: u64 = 1024;
    for start_log in [Vm::start_dirty_log, Vm::start_dirty_log_on_read] {
        let mut guest = Guest::pc();
        assert_eq!(guest.write_from((VIDEO_RAM >> 12) as u32), 16, "it has no BAR yet");
        let log = start_log(&guest.vm).unwrap();
        guest.vm.map_video(Some(0x8000_0000)).unwrap();
        guest.take_dirty(&log);
        assert_eq!((guest.write_from(0x80000), guest.word_at(VIDEO_RAM)), (0, 16));
        assert_eq!(guest.take_dirty(&log), every_other(FIRST_PAGE));
        guest.write_from(0x80001);
        for covering in [0, 0xfe00_0000, 0xff00_0000, 0x8000_1000, u64::MAX << 24] {
            guest.vm.map_video(Some(covering)).unwrap();
            assert_eq!([guest.write_from(0x80000), guest.write_from(256)], [16, 0]);
        }
        let dirty = guest.take_dirty(&log);
        assert!(every_other(FIRST_PAGE + 1).iter().all(|page| dirty.contains(page)));
        assert_eq!(guest.word_at(VIDEO_RAM + (256 << 12)), 0);
    }
}
