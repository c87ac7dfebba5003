//! Runs small programs through KVM's API. This test program contains the replacements of `open` and `ioctl`, so it
//! never reaches a real KVM.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileTypeExt;

use kvm_bindings::{
    KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2, KVM_DIRTY_LOG_INITIALLY_SET,
    KVM_DIRTY_LOG_MANUAL_PROTECT_ENABLE, KVM_MEM_LOG_DIRTY_PAGES, kvm_clear_dirty_log,
    kvm_enable_cap, kvm_regs, kvm_userspace_memory_region,
};
use kvm_ioctls::{Kvm, VcpuExit, VcpuFd, VmFd};

use crate::cpu::RUN_NS_MAX;
use crate::guest::{IMAGE, SIGNATURE};
use crate::sys::{self, Mapping};

const RAM_BYTES: usize = 4 << 20;
const PAGES: usize = RAM_BYTES / 4096;
/// How long a test waits for an exit.
const TIMEOUT_NS: u64 = 30_000_000_000;
/// The page at which RBX, RDI and RSP point.
const PAGE: usize = 0x200;
const DATA: u64 = PAGE as u64 * 4096;
const DEVICE: u64 = 0xc000_0000;
/// `out 0x80, al`
const END: &[u8] = &[0xe6, 0x80];
/// `mov r8, [rbx]`. The first access selects the slot, so that the next ones stay in their translation.
const SELECT_SLOT: &[u8] = &[0x4c, 0x8b, 0x03];

struct Machine {
    vm: VmFd,
    vcpu: VcpuFd,
    ram: Mapping,
}

impl Machine {
    fn empty() -> Self {
        assert!(!File::open("/dev/kvm").unwrap().metadata().unwrap().file_type().is_char_device());
        let vm = Kvm::new().unwrap().create_vm().unwrap();
        let ram = Mapping::shared(&sys::memfd(RAM_BYTES).unwrap(), RAM_BYTES).unwrap();
        let vcpu = vm.create_vcpu(0).unwrap();
        let mut sregs = vcpu.get_sregs().unwrap();
        sregs.cs.l = 1;
        vcpu.set_sregs(&sregs).unwrap();
        let machine = Self { vm, vcpu, ram };
        machine.set_slot(KVM_MEM_LOG_DIRTY_PAGES);
        machine
    }

    fn set_slot(&self, flags: u32) {
        let region = kvm_userspace_memory_region {
            flags,
            memory_size: RAM_BYTES as u64,
            userspace_addr: self.ram.start() as u64,
            ..Default::default()
        };
        // SAFETY: the machine drops its memory last.
        unsafe { self.vm.set_user_memory_region(region) }.unwrap();
    }

    /// Clears the marks of the 64 pages from `first_page` on whose bits are set.
    fn clear_log(&self, first_page: usize, mut bits: u64) {
        const KVM_CLEAR_DIRTY_LOG: libc::c_ulong = 0xc018_aec0;
        let mut log = kvm_clear_dirty_log { num_pages: 64, ..Default::default() };
        log.first_page = first_page as u64;
        log.__bindgen_anon_1.dirty_bitmap = (&raw mut bits).cast();
        // SAFETY: the argument belongs to the code, and its bitmap has 64 bits.
        assert_eq!(unsafe { libc::ioctl(self.vm.as_raw_fd(), KVM_CLEAR_DIRTY_LOG, &log) }, 0);
    }

    fn with(code: &[&[u8]]) -> Self {
        let mut machine = Self::empty();
        let image = [&code.concat(), END, SIGNATURE].concat();
        machine.ram()[IMAGE.start as usize..][..image.len()].copy_from_slice(&image);
        machine.vcpu.set_regs(&first_registers()).unwrap();
        machine
    }

    fn ram(&mut self) -> &mut [u8] {
        // SAFETY: the mapping has this size, and the vCPU does not run while the machine is borrowed.
        unsafe { std::slice::from_raw_parts_mut(self.ram.start(), RAM_BYTES) }
    }

    /// Runs until the next exit that is no interruption.
    fn run(&mut self, mut handle: impl FnMut(VcpuExit<'_>)) -> kvm_regs {
        let deadline_ns = sys::now_ns() + TIMEOUT_NS;
        loop {
            assert!(sys::now_ns() < deadline_ns, "the guest makes no exit");
            match self.vcpu.run() {
                Ok(exit) => break handle(exit),
                Err(error) => assert_eq!(error.errno(), libc::EINTR),
            }
        }
        self.vcpu.get_regs().unwrap()
    }

    fn run_to_end(&mut self) -> kvm_regs {
        self.run(|exit| assert!(matches!(exit, VcpuExit::IoOut(0x80, _)), "{exit:?}"))
    }

    fn dirty_pages(&self) -> Vec<usize> {
        let log = self.vm.get_dirty_log(0, RAM_BYTES).unwrap();
        (0..PAGES).filter(|page| log[page / 64] & 1 << (page % 64) != 0).collect()
    }
}

fn first_registers() -> kvm_regs {
    kvm_regs {
        rip: IMAGE.start,
        rflags: 2,
        rax: 0x1122_3344_5566_7788,
        rbx: DATA,
        rcx: 4097,
        rdx: DEVICE,
        rsi: IMAGE.start,
        rdi: DATA,
        rsp: DATA,
        ..Default::default()
    }
}

#[test]
fn every_kind_of_write_dirties_exactly_its_pages() {
    let writes: [(&str, &[u8], &[usize]); 16] = [
        ("cmp [rbx], rax", &[0x48, 0x39, 0x03], &[]),
        ("mov [rbx], rax", &[0x48, 0x89, 0x03], &[PAGE]),
        ("mov [rbx], ah", &[0x88, 0x23], &[PAGE]),
        ("add [rbx], rsi", &[0x48, 0x01, 0x33], &[PAGE]),
        ("xchg [rbx], eax", &[0x87, 0x03], &[PAGE]),
        ("lock cmpxchg [rbx], ecx", &[0xf0, 0x0f, 0xb1, 0x0b], &[PAGE]),
        ("setne [rbx]", &[0x0f, 0x95, 0x03], &[PAGE]),
        ("mov [rbx - 8], rax", &[0x48, 0x89, 0x43, 0xf8], &[PAGE - 1]),
        ("mov [rbx - 7], rax", &[0x48, 0x89, 0x43, 0xf9], &[PAGE - 1, PAGE]),
        ("movups [rbx - 15], xmm0", &[0x0f, 0x11, 0x43, 0xf1], &[PAGE - 1, PAGE]),
        ("mov [rip + 1 MiB], al", &[0x88, 0x05, 0, 0, 0x10, 0], &[PAGE]),
        ("push rax", &[0x50], &[PAGE - 1]),
        ("call next", &[0xe8, 0, 0, 0, 0], &[PAGE - 1]),
        ("rep stosb", &[0xf3, 0xaa], &[PAGE, PAGE + 1]),
        ("rep movsb", &[0xf3, 0xa4], &[PAGE, PAGE + 1]),
        ("std; rep movsb", &[0xfd, 0xf3, 0xa4], &[PAGE - 1, PAGE]),
    ];
    for (name, code, pages) in writes {
        for prelude in [&[], SELECT_SLOT] {
            let mut machine = Machine::with(&[prelude, code]);
            machine.run_to_end();
            assert_eq!(machine.dirty_pages(), pages, "{name}");
            assert!(machine.dirty_pages().is_empty(), "{name}");
        }
    }
}

#[test]
fn a_page_is_dirty_again_after_each_write() {
    // again: inc qword [rbx]; out 0x80, al; jmp again
    let mut machine = Machine::with(&[&[0x48, 0xff, 0x03], END, &[0xeb, 0xf9]]);
    for round in 1..=4 {
        machine.run_to_end();
        assert_eq!(machine.ram()[DATA as usize], round);
        assert_eq!(machine.dirty_pages(), [PAGE]);
    }
}

/// Migrations use this mode.
#[test]
fn a_manual_log_begins_dirty_and_loses_only_the_pages_that_are_cleared() {
    let mut machine = Machine::with(&[&[0x48, 0xff, 0x03]]); // inc qword [rbx]
    machine.set_slot(0);
    let mut manual =
        kvm_enable_cap { cap: KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2, ..Default::default() };
    manual.args[0] = u64::from(KVM_DIRTY_LOG_MANUAL_PROTECT_ENABLE | KVM_DIRTY_LOG_INITIALLY_SET);
    machine.vm.enable_cap(&manual).unwrap();
    machine.set_slot(KVM_MEM_LOG_DIRTY_PAGES);
    let all_but = |clean: &[usize]| Vec::from_iter((0..PAGES).filter(|page| !clean.contains(page)));
    assert_eq!(machine.dirty_pages(), all_but(&[]));

    machine.clear_log(PAGE, 1 | 1 << 2 | 1 << 63);
    assert_eq!(machine.dirty_pages(), all_but(&[PAGE, PAGE + 2, PAGE + 63]));
    machine.run_to_end();
    assert_eq!(machine.dirty_pages(), all_but(&[PAGE + 2, PAGE + 63]));
}

#[test]
fn flags_survive_accesses_and_the_end_of_a_budget() {
    let mut machine = Machine::with(&[
        &[0xb9, 0x40, 0x42, 0x0f, 0x00], // mov ecx, 1000000
        &[0x31, 0xf6, 0xf9],             // xor esi, esi; stc
        &[0x48, 0x89, 0x33],             // again: mov [rbx], rsi
        &[0x48, 0x83, 0xd6, 0x00],       // adc rsi, 0
        &[0xf9, 0xff, 0xc9],             // stc; dec ecx
        &[0x48, 0x8b, 0x03],             // mov rax, [rbx]
        &[0x75, 0xf1],                   // jnz again
    ]);
    let registers = machine.run_to_end();
    assert_eq!((registers.rsi, registers.rax), (1_000_000, 999_999));
}

#[test]
fn an_update_of_a_device_register_is_a_read_and_a_write() {
    // add dword [rdx], 5
    let mut machine = Machine::with(&[SELECT_SLOT, &[0x83, 0x02, 0x05]]);
    machine.run(|exit| match exit {
        VcpuExit::MmioRead(DEVICE, data) => data.copy_from_slice(&[2, 0, 0, 1]),
        other => panic!("{other:?}"),
    });
    machine
        .run(|exit| assert!(matches!(exit, VcpuExit::MmioWrite(DEVICE, [7, 0, 0, 1])), "{exit:?}"));
    machine.run_to_end();
}

#[test]
fn an_endless_loop_and_a_halt_return_to_the_vmm() {
    for code in [&[0xeb, 0xfe][..], &[0xf4]] {
        assert_eq!(Machine::with(&[code]).vcpu.run().unwrap_err().errno(), libc::EINTR);
    }
}

/// The VMM checks its lease at an interruption.
#[test]
fn a_guest_that_keeps_leaving_for_io_is_interrupted_too() {
    // again: out 0x80, al; jmp again
    let mut machine = Machine::with(&[END, &[0xeb, 0xfc]]);
    for _ in 0..5 {
        // The interval begins with this call.
        if machine.vcpu.run().is_err() {
            continue;
        }
        let late_ns = sys::now_ns() + RUN_NS_MAX;
        loop {
            let is_late = sys::now_ns() > late_ns;
            match machine.vcpu.run() {
                Ok(_) => assert!(!is_late, "the guest was not interrupted"),
                Err(error) => break assert_eq!(error.errno(), libc::EINTR),
            }
        }
    }
}

#[test]
fn an_instruction_that_would_reach_the_host_ends_the_guest() {
    // syscall; int 0x80; mov rax, fs:[rbx]; bts [rbx], rax
    for code in
        [&[0x0f, 0x05][..], &[0xcd, 0x80], &[0x64, 0x48, 0x8b, 0x03], &[0x48, 0x0f, 0xab, 0x03]]
    {
        let mut machine = Machine::with(&[code]);
        let registers = machine.run(|exit| assert!(matches!(exit, VcpuExit::InternalError)));
        assert_eq!(registers.rip, IMAGE.start);
    }
}

#[test]
fn a_restore_is_judged_by_its_registers_before_its_memory_has_arrived() {
    for (gdt_base, is_accepted) in [(IMAGE.start, true), (0xffff_fe00_0000_1000, false)] {
        let machine = Machine::empty();
        let mut sregs = machine.vcpu.get_sregs().unwrap();
        sregs.gdt.base = gdt_base;
        sregs.gdt.limit = 63;
        machine.vcpu.set_sregs(&sregs).unwrap();
        assert_eq!(machine.vcpu.set_regs(&first_registers()).is_ok(), is_accepted);
    }
}

#[test]
fn another_kernel_is_refused_with_the_reason() {
    let error = Machine::empty().vcpu.set_regs(&first_registers()).unwrap_err().to_string();
    assert!(
        error.contains("no kernel but the test guest; use a host with KVM for this guest"),
        "{error}"
    );
    let known = std::io::Error::from_raw_os_error(libc::ENOENT).to_string();
    assert!(known.starts_with("No such file"), "{known}");
}
