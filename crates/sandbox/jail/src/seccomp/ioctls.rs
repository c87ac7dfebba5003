//! The allowed ioctls, by type and number: the low 16 bits of a request. The other bits encode the argument's
//! size and direction, so a few KVM requests share an entry.

use crate::Profile;

const COMMON: &[u16] = &[
    0x541b, // FIONREAD
    0x5421, // FIONBIO
    0x9409, // FICLONE
];

/// The VMM's ioctls. The filter tests them in this order, so the frequent ones come first.
const VMM: &[u16] = &[
    0xae80, // KVM_RUN
    0xaea5, // KVM_SIGNAL_MSI, KVM_SET_XSAVE
    0xae61, // KVM_IRQ_LINE
    0xaa03, // UFFDIO_COPY
    0xaa04, // UFFDIO_ZEROPAGE
    0xaa07, // UFFDIO_CONTINUE
    0xaa02, // UFFDIO_WAKE
    0xaa00, // UFFDIO_REGISTER, USERFAULTFD_IOC_NEW
    0xaa01, // UFFDIO_UNREGISTER
    0xaa3f, // UFFDIO_API
    0xae00, // KVM_GET_API_VERSION
    0xae01, // KVM_CREATE_VM
    0xae02, // KVM_GET_MSR_INDEX_LIST
    0xae03, // KVM_CHECK_EXTENSION
    0xae04, // KVM_GET_VCPU_MMAP_SIZE
    0xae05, // KVM_GET_SUPPORTED_CPUID
    0xae41, // KVM_CREATE_VCPU
    0xae42, // KVM_GET_DIRTY_LOG
    0xae46, // KVM_SET_USER_MEMORY_REGION
    0xae47, // KVM_SET_TSS_ADDR
    0xae48, // KVM_SET_IDENTITY_MAP_ADDR
    0xae60, // KVM_CREATE_IRQCHIP
    0xae62, // KVM_GET_IRQCHIP
    0xae63, // KVM_SET_IRQCHIP
    0xae6a, // KVM_SET_GSI_ROUTING
    0xae71, // KVM_REINJECT_CONTROL
    0xae76, // KVM_IRQFD
    0xae77, // KVM_CREATE_PIT2
    0xae79, // KVM_IOEVENTFD
    0xae7b, // KVM_SET_CLOCK
    0xae7c, // KVM_GET_CLOCK
    0xae81, // KVM_GET_REGS
    0xae82, // KVM_SET_REGS
    0xae83, // KVM_GET_SREGS
    0xae84, // KVM_SET_SREGS
    0xae88, // KVM_GET_MSRS
    0xae89, // KVM_SET_MSRS
    0xae8d, // KVM_SET_FPU
    0xae8e, // KVM_GET_LAPIC
    0xae8f, // KVM_SET_LAPIC
    0xae90, // KVM_SET_CPUID2
    0xae98, // KVM_GET_MP_STATE
    0xae99, // KVM_SET_MP_STATE
    0xae9f, // KVM_GET_VCPU_EVENTS, KVM_GET_PIT2
    0xaea0, // KVM_SET_VCPU_EVENTS, KVM_SET_PIT2
    0xaea1, // KVM_GET_DEBUGREGS
    0xaea2, // KVM_SET_DEBUGREGS, KVM_SET_TSC_KHZ
    0xaea3, // KVM_ENABLE_CAP, KVM_GET_TSC_KHZ
    0xaea4, // KVM_GET_XSAVE
    0xaea6, // KVM_GET_XCRS
    0xaea7, // KVM_SET_XCRS
    0xaead, // KVM_KVMCLOCK_CTRL
    0xaec0, // KVM_CLEAR_DIRTY_LOG
    0xaecc, // KVM_GET_SREGS2
    0xaecd, // KVM_SET_SREGS2
    0xaecf, // KVM_GET_XSAVE2
    0x54d0, // TUNSETOFFLOAD
    0x54d9, // TUNSETQUEUE
];

pub fn requests(profile: Profile) -> Vec<u16> {
    match profile {
        Profile::Vmm => [VMM, COMMON].concat(),
        Profile::Mover { .. } | Profile::Downloader | Profile::Converter => COMMON.to_vec(),
        Profile::Swtpm => Vec::new(),
    }
}
