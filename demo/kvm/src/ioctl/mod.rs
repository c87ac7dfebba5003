//! KVM's ioctls (Linux: Documentation/virt/kvm/api.rst).

pub mod descriptors;
mod device;
mod request;
mod vcpu;
mod vm;

use std::ffi::c_int;
use std::sync::Arc;

pub use self::request::Request;
use crate::cpu::Cpu;
use crate::error::Errno;
use crate::mutex::Mutex;
use crate::vm::Vm;
use crate::{sys, translate};

/// What a descriptor refers to.
#[derive(Clone)]
pub enum Object {
    Device,
    Vm(Arc<Mutex<Vm>>),
    Vcpu(Arc<Mutex<Cpu>>),
}

impl Object {
    pub fn answer(&self, request: &Request) -> Result<c_int, Errno> {
        match self {
            Self::Device => device::answer(request),
            Self::Vm(shared) => vm::answer(shared, request),
            Self::Vcpu(cpu) => vcpu::answer(&mut cpu.lock(), request),
        }
    }
}

pub fn open_device() -> Result<c_int, Errno> {
    translate::reserve_buffers()?;
    descriptors::add(sys::eventfd()?, Object::Device)
}
