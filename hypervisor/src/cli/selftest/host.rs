//! The checks of the host's kernel and programs.

use std::io;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use bellwether_memory::{HugePageError, Userfaultfd, probe_huge_pages};
use bellwether_types::Processor;

use super::Finding;
use crate::devices::block::probe_io_uring;
use crate::devices::tpm::TpmError;
use crate::devices::tpm::swtpm::Swtpm;
use crate::kvm::{KvmError, cpu_model};

/// The module parameters that turn hardware-assisted paging on and off.
const NESTED_PAGING: [(&str, &str); 2] = [("kvm_intel", "ept"), ("kvm_amd", "npt")];
/// Short enough that the agent still gets the report if swtpm hangs.
const SWTPM_TIMEOUT: Duration = Duration::from_secs(10);

pub fn kvm() -> Finding {
    let disabled = NESTED_PAGING.into_iter().find(|(module, parameter)| {
        let value = std::fs::read_to_string(format!("/sys/module/{module}/parameters/{parameter}"));
        value.is_ok_and(|value| matches!(value.trim(), "N" | "0"))
    });
    judge_kvm(cpu_model::probe(), disabled)
}

fn judge_kvm(cpu: Result<Processor, KvmError>, disabled_paging: Option<(&str, &str)>) -> Finding {
    let cpu = match cpu {
        Ok(cpu) => cpu,
        Err(KvmError::Open(error)) => {
            return Finding::failed(format!(
                "cannot open /dev/kvm: {error}; enable VT-x or AMD-V in the host's firmware, load \
                 kvm_intel or kvm_amd, and give this user access to /dev/kvm"
            ));
        }
        Err(error @ (KvmError::ApiVersion(_) | KvmError::Missing(_))) => {
            return Finding::failed(format!("{error}; install a current distribution kernel"));
        }
        Err(error) => {
            return Finding::failed(format!(
                "KVM does not work: {error}; check dmesg, and stop any other hypervisor on this host"
            ));
        }
    };
    if let Some((module, parameter)) = disabled_paging {
        return Finding::warning(format!(
            "KVM uses shadow paging, which slows guests down; load {module} with {parameter}=1 if \
             the CPU supports it"
        ));
    }
    // Missing TSC scaling is not a warning: no host setting can add it, and identical hosts do not need it.
    let tsc = if cpu.scales_tsc {
        "with TSC scaling"
    } else {
        "without TSC scaling, so VMs migrate here only from hosts of similar TSC frequency"
    };
    Finding::ok(format!("KVM has all required features: {} {}, {tsc}", cpu.vendor, cpu.level()))
}

pub fn userfaultfd() -> Finding {
    match Userfaultfd::open() {
        Ok(userfaultfd) if userfaultfd.holds_back() => {
            Finding::ok("restored memory is loaded on demand")
        }
        Ok(_) => Finding::warning(
            "userfaultfd has no minor faults, so migrating a busy VM has more downtime; use Linux \
             5.14 or later",
        ),
        Err(error) => Finding::warning(format!(
            "userfaultfd is unavailable ({error}), so a restored VM waits for all of its memory; \
             give this user access to /dev/userfaultfd, or CAP_SYS_PTRACE"
        )),
    }
}

pub fn io_uring() -> Finding {
    match probe_io_uring() {
        Ok(()) => Finding::ok("disks can have many requests in flight"),
        Err(error) => Finding::warning(format!(
            "io_uring is unavailable ({error}), so disks use threads, which is slower; set the \
             sysctl kernel.io_uring_disabled to 0, on Linux 5.10 or later"
        )),
    }
}

pub fn huge_pages() -> Finding {
    const EFFECT: &str = "so guests and migrations to this host are slower";
    match probe_huge_pages() {
        Ok(()) => Finding::ok("guest memory gets transparent huge pages"),
        Err(error @ HugePageError::Disabled) => Finding::warning(format!(
            "{error}, {EFFECT}; write madvise to /sys/kernel/mm/transparent_hugepage/enabled"
        )),
        Err(error) => Finding::warning(format!(
            "{error}, {EFFECT}; this needs Linux 6.1 or later, free memory, and a shmem_enabled \
             setting other than deny"
        )),
    }
}

pub fn tpm() -> Finding {
    if bellwether_jail::swtpm::find().is_none() {
        return Finding::ok("swtpm is not installed, so this host takes no VMs with a TPM");
    }
    judge_tpm(bellwether_jail::swtpm::start())
}

fn judge_tpm(control: io::Result<UnixStream>) -> Finding {
    let started = control.map_err(TpmError::Start).and_then(|control| {
        let swtpm = Swtpm::connect(control, SWTPM_TIMEOUT)?;
        swtpm.power_on(None, None)?;
        Ok(swtpm.blobs()?)
    });
    match started {
        Ok(_) => Finding::ok("swtpm starts a TPM and returns its state"),
        Err(error) => Finding::warning(format!(
            "VMs with a TPM cannot start ({error}); look in dmesg for an AppArmor or SELinux \
             denial of swtpm, and allow that access"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::super::CheckStatus;
    use super::*;

    #[test]
    fn swtpm_is_started_and_a_refused_socket_is_a_warning() {
        let working = judge_tpm(bellwether_jail::swtpm::start());
        assert_eq!(working.verdict, CheckStatus::Ok, "{working:?}");
        let refused = judge_tpm(UnixStream::pair().map(|(ours, _)| ours));
        assert_eq!(refused.verdict, CheckStatus::Warning);
        assert!(refused.text.contains("AppArmor"), "{refused:?}");
    }

    #[test]
    fn shadow_paging_is_a_warning_and_a_missing_capability_is_a_failure() {
        let slow = judge_kvm(Ok(Processor::default()), Some(NESTED_PAGING[1]));
        assert_eq!(slow.verdict, CheckStatus::Warning);
        assert!(slow.text.contains("kvm_amd with npt=1"), "{slow:?}");
        let old = judge_kvm(Err(KvmError::Missing("KVM_CAP_IRQFD")), None);
        assert_eq!(old.verdict, CheckStatus::Failed);
        assert!(old.text.contains("KVM_CAP_IRQFD"), "{old:?}");
        let unscaled = judge_kvm(Ok(Processor::default()), None);
        assert_eq!(unscaled.verdict, CheckStatus::Ok);
        assert!(unscaled.text.contains("without TSC scaling"), "{unscaled:?}");
    }
}
