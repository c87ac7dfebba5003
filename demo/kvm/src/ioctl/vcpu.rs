//! The ioctls of a vCPU.

use std::ffi::c_int;
use std::ops::Range;

use kvm_bindings::{kvm_fpu, kvm_msr_entry};

use super::Request;
use super::device::GET_MSRS;
use crate::cpu::{Cpu, TSC_KHZ};
use crate::error::Errno;

const RUN: u8 = 0x80;
const GET_REGS: u8 = 0x81;
const SET_REGS: u8 = 0x82;
const GET_SREGS: u8 = 0x83;
const SET_SREGS: u8 = 0x84;
const SET_MSRS: u8 = 0x89;
const SET_FPU: u8 = 0x8d;
const GET_LAPIC: u8 = 0x8e;
const SET_LAPIC: u8 = 0x8f;
const SET_CPUID2: u8 = 0x90;
const GET_MP_STATE: u8 = 0x98;
const SET_MP_STATE: u8 = 0x99;
const GET_VCPU_EVENTS: u8 = 0x9f;
const SET_VCPU_EVENTS: u8 = 0xa0;
const GET_DEBUGREGS: u8 = 0xa1;
const SET_DEBUGREGS: u8 = 0xa2;
const GET_TSC_KHZ: u8 = 0xa3;
const GET_XSAVE: u8 = 0xa4;
const SET_XSAVE: u8 = 0xa5;
const GET_XCRS: u8 = 0xa6;
const SET_XCRS: u8 = 0xa7;
const KVMCLOCK_CTRL: u8 = 0xad;

/// The XMM registers in an XSAVE area.
const XMM: Range<usize> = 160..416;

pub fn answer(cpu: &mut Cpu, request: &Request) -> Result<c_int, Errno> {
    match request.number {
        RUN => cpu.run()?,
        GET_REGS => request.write(cpu.registers.to_kvm())?,
        SET_REGS => cpu.set_registers(&request.read()?)?,
        GET_SREGS => request.write(cpu.sregs)?,
        SET_SREGS => cpu.sregs = request.read()?,
        GET_XSAVE => {
            cpu.stored.xsave[XMM].copy_from_slice(cpu.registers.xmm.as_flattened());
            request.write(cpu.stored.xsave)?;
        }
        SET_XSAVE => {
            cpu.stored.xsave = request.read()?;
            cpu.registers.xmm.as_flattened_mut().copy_from_slice(&cpu.stored.xsave[XMM]);
        }
        SET_FPU => cpu.registers.xmm = request.read::<kvm_fpu>()?.xmm,
        GET_XCRS => request.write(cpu.stored.xcrs)?,
        SET_XCRS => cpu.stored.xcrs = request.read()?,
        GET_DEBUGREGS => request.write(cpu.stored.debug)?,
        SET_DEBUGREGS => cpu.stored.debug = request.read()?,
        GET_VCPU_EVENTS => request.write(cpu.stored.events)?,
        SET_VCPU_EVENTS => cpu.stored.events = request.read()?,
        GET_MP_STATE => request.write(cpu.mp_state)?,
        SET_MP_STATE => cpu.mp_state = request.read()?,
        GET_LAPIC => {
            cpu.collect_interrupts();
            request.write(cpu.apic.save())?;
        }
        SET_LAPIC => {
            cpu.collect_interrupts();
            cpu.apic.restore(request.read()?);
        }
        GET_MSRS => {
            // SAFETY: the argument is a `kvm_msrs`.
            let mut entries: Vec<kvm_msr_entry> = unsafe { request.read_table() };
            for entry in &mut entries {
                entry.data = cpu.read_msr(entry.index);
            }
            // SAFETY: as above.
            unsafe { request.write_table(&entries) }?;
            return Ok(entries.len() as c_int);
        }
        SET_MSRS => {
            // SAFETY: the argument is a `kvm_msrs`.
            let entries: Vec<kvm_msr_entry> = unsafe { request.read_table() };
            for entry in &entries {
                cpu.write_msr(entry.index, entry.data);
            }
            return Ok(entries.len() as c_int);
        }
        // SAFETY: the argument is a `kvm_cpuid2`.
        SET_CPUID2 => cpu.cpuid = unsafe { request.read_table() },
        GET_TSC_KHZ => return Ok(TSC_KHZ),
        // The test guest does not read the flag that this would set.
        KVMCLOCK_CTRL => {}
        _ => return Err(Errno::UNKNOWN_IOCTL),
    }
    Ok(0)
}
