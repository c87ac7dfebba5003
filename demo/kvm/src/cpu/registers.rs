//! The registers that ordinary instructions use.

use iced_x86::Register;
use kvm_bindings::kvm_regs;

pub const INTERRUPT_FLAG: u64 = 1 << 9;
pub const DIRECTION_FLAG: u64 = 1 << 10;

#[derive(Default)]
pub struct Registers {
    /// In the order of their encoding: RAX, RCX, RDX, RBX, RSP and so on.
    pub general: [u64; 16],
    pub xmm: [[u8; 16]; 16],
    pub rip: u64,
    pub flags: u64,
}

impl Registers {
    /// Reads a general register, other than AH, CH, DH and BH.
    pub fn get(&self, register: Register) -> u64 {
        self.general[register.full_register().number()] & mask(register)
    }

    /// Writes a general register, other than AH, CH, DH and BH.
    pub fn set(&mut self, register: Register, value: u64) {
        let whole = &mut self.general[register.full_register().number()];
        let kept = if register.size() < 4 { *whole & !mask(register) } else { 0 };
        *whole = kept | (value & mask(register));
    }

    pub fn add(&mut self, register: Register, amount: i64) {
        self.set(register, self.get(register).wrapping_add_signed(amount));
    }

    #[rustfmt::skip]
    pub fn to_kvm(&self) -> kvm_regs {
        let [rax, rcx, rdx, rbx, rsp, rbp, rsi, rdi, r8, r9, r10, r11, r12, r13, r14, r15] = self.general;
        let (rip, rflags) = (self.rip, self.flags);
        kvm_regs { rax, rcx, rdx, rbx, rsp, rbp, rsi, rdi, r8, r9, r10, r11, r12, r13, r14, r15, rip, rflags }
    }

    #[rustfmt::skip]
    pub fn set_from_kvm(&mut self, regs: &kvm_regs) {
        let kvm_regs { rax, rcx, rdx, rbx, rsp, rbp, rsi, rdi, r8, r9, r10, r11, r12, r13, r14, r15, .. } = *regs;
        self.general = [rax, rcx, rdx, rbx, rsp, rbp, rsi, rdi, r8, r9, r10, r11, r12, r13, r14, r15];
        self.rip = regs.rip;
        self.flags = regs.rflags;
    }
}

fn mask(register: Register) -> u64 {
    u64::MAX >> (64 - 8 * register.size())
}
