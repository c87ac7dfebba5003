//! The initial state of each vCPU of a real VMM, read from its state file.

use std::path::Path;

use bellwether_statefile::{Expect, StateFile};
use bellwether_types::feature::{ARCH_CAPABILITIES, Word};
use bellwether_vmm::devices::saved::{decode, section_name};
use bellwether_vmm::kvm::msr::{MSR_ARCH_CAPABILITIES, MSR_IA32_MISC_ENABLE};
use bellwether_vmm::kvm::vcpu_state::VcpuStateV1;

use crate::common::{Config, Vmm, disk, host_cpu};

async fn saved_vcpus(directory: &Path, mut config: Config) -> [VcpuStateV1; 2] {
    config.spec().vcpus = 2;
    let mut vmm = Vmm::running(directory, &config, 1).await;
    let file = vmm.save(directory, 1).await.unwrap().file.unwrap();
    let path = Path::new(&file.path);
    let found = StateFile::inspect(path).unwrap();
    let (vm_id, epoch) = (found.header.identity.vm_id, found.header.identity.epoch);
    let expect = Expect { vm_id, epoch, generation: None, hash: found.hash };
    let mut sections = StateFile::open(path, &expect).unwrap().take_sections();
    [0, 1]
        .map(|id| decode(&sections.take(&section_name::<VcpuStateV1>(Some(id))).unwrap()).unwrap())
}

#[tokio::test]
#[ignore = "needs a real KVM"]
async fn vcpus_have_fast_strings_and_filtered_cpuid_with_kernel_or_firmware_boot() {
    let directory = tempfile::tempdir().unwrap();
    let mut firmware = Config::new().with_disk(&disk(directory.path(), "empty.raw", 1 << 20));
    (firmware.spec().kernel, firmware.spec().cmdline) = Default::default();
    for config in [Config::new(), firmware] {
        for vcpu in saved_vcpus(directory.path(), config).await {
            assert_eq!(vcpu.msr(MSR_IA32_MISC_ENABLE).unwrap() & 1, 1, "vCPU {}", vcpu.id);
            let leaf = |function| vcpu.cpuid.iter().find(|leaf| leaf.function == function);
            assert_eq!(leaf(0x6).unwrap().eax, 1 << 2, "ARAT");
            // Every KVM lists leaf 3 (the CPU serial number), so its absence shows that the VMM filters leaves.
            assert!(leaf(0x3).is_none());
        }
    }
}

/// A running guest may have a CPU feature that new guests do not get. The host must still report the feature, because
/// the cluster places VMs by that report. The guest's next VMM must accept the feature too.
#[tokio::test]
#[ignore = "needs a real KVM"]
async fn a_host_reports_and_accepts_a_feature_that_new_guests_do_not_get() {
    /// The CPU feature `kvm_async_pf_vmexit`. Every KVM supports it, but it is useful only for nested virtualisation,
    /// so new guests do not get it.
    const HIDDEN: u32 = 1 << 10;
    let (directory, host) = (tempfile::tempdir().unwrap(), host_cpu());
    assert_ne!(host.features.word(Word::KvmEax) & HIDDEN, 0);
    let mut config = Config::new();
    config.request.processor = Some((&host).into());
    let [vcpu, _] = saved_vcpus(directory.path(), config).await;
    assert_eq!(vcpu.processor().features.word(Word::KvmEax) & HIDDEN, 0);
}

#[tokio::test]
async fn a_guest_sees_its_hosts_brand_string() {
    let directory = tempfile::tempdir().unwrap();
    let [vcpu, _] = saved_vcpus(directory.path(), Config::new()).await;
    let brand = vcpu.cpuid.iter().filter(|it| (0x8000_0002..=0x8000_0004).contains(&it.function));
    let bytes = brand.flat_map(|it| [it.eax, it.ebx, it.ecx, it.edx]).flat_map(u32::to_le_bytes);
    let brand = String::from_utf8(bytes.take_while(|byte| *byte != 0).collect()).unwrap();
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap();
    assert!(!brand.trim().is_empty() && cpuinfo.contains(brand.trim()), "{brand:?}");
}

#[tokio::test]
async fn a_guest_gets_the_chosen_arch_capabilities_unless_its_host_is_amd() {
    const RSBA: u32 = 1 << 2;
    let (directory, mut chosen) = (tempfile::tempdir().unwrap(), host_cpu());
    chosen.features.0[Word::ArchCapabilitiesLow as usize] = RSBA;
    chosen.features.0[Word::ArchCapabilitiesHigh as usize] = 0;
    let has_register = chosen.features.word(Word::Leaf7Edx) & ARCH_CAPABILITIES != 0;
    let expected = (has_register && chosen.vendor != "AuthenticAMD").then_some(RSBA.into());
    let mut config = Config::new();
    config.request.processor = Some((&chosen).into());
    for vcpu in saved_vcpus(directory.path(), config).await {
        assert_eq!(vcpu.msr(MSR_ARCH_CAPABILITIES), expected);
    }
}
