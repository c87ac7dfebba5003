//! The table of settings. CONTRIBUTING.md says how to add a row.
//!
//! Help texts, checks and plans follow the order of the rows.

use uuid::Uuid;

use super::{Effect, Group, Home, InPool, Purpose, Setting, SettingError, Value, kinds};
use crate::vm::CLOCK_OFFSET_MINUTES_MAX;

/// With a shorter timeout, a busy guest would be restarted.
const HEARTBEAT_RESTART_S_MIN: u64 = 15;
const CPU_WEIGHT_DEFAULT: u64 = 100;
/// The kernel's limit for a cgroup's CPU weight.
const CPU_WEIGHT_MAX: u64 = 10_000;
/// The limit also applies to the VMM's own threads, which must keep answering the agent.
const CPU_LIMIT_PERCENT_MIN: u64 = 10;
const CPU_LIMIT_PERCENT_MAX: u64 = 100_000;

const ALL_COPIES: &[Purpose] =
    &[Purpose::Clone, Purpose::Restore, Purpose::RestoreAs, Purpose::Replica, Purpose::Test];
const ALL_BUT_TESTS: &[Purpose] =
    &[Purpose::Clone, Purpose::Restore, Purpose::RestoreAs, Purpose::Replica];

/// The defaults for the rows of releases 0.1 to 0.3. A new row names every field instead.
const RELEASED: Setting = Setting {
    name: "",
    flag: None,
    label: "",
    help: "",
    group: Group::Hardware,
    kind: kinds::TEXT,
    default: "",
    example: "",
    check: |_| Ok(()),
    in_pool: InPool::Any,
    version: 1,
    effect: Effect::NextStop,
    kept_by: ALL_COPIES,
    home: Home::Fields,
};

macro_rules! table {
    ($($row:ident = $setting:expr;)*) => {
        $(pub static $row: Setting = $setting;)*
        pub static ALL: &[&Setting] = &[$(&$row),*];
    };
}

table! {
    MEMORY = Setting {
        name: "memory_mib",
        flag: Some("memory"),
        label: "memory",
        help: "Memory size, such as 256M or 1.5G; a number without a unit is MiB\n\n\
            A running VM gets more at once, up to its --max-memory.",
        group: Group::Hardware,
        kind: kinds::SIZE,
        default: "1G",
        example: "2G",
        version: 1,
        effect: Effect::NextStop,
        ..RELEASED
    };
    VCPUS = Setting {
        name: "vcpus",
        flag: Some("vcpus"),
        label: "number of vCPUs",
        help: "Number of vCPUs\n\n\
            A running VM gets more at once, up to its --max-vcpus.",
        group: Group::Hardware,
        kind: kinds::COUNT,
        default: "1",
        example: "2",
        version: 1,
        effect: Effect::NextStop,
        ..RELEASED
    };
    MAX_VCPUS = Setting {
        name: "max_vcpus",
        flag: Some("max-vcpus"),
        label: "maximum of vCPUs",
        help: "The number of vCPUs to which `bell vm set --vcpus` can raise the running VM, or `none`",
        group: Group::Hardware,
        kind: kinds::COUNT_OR_NONE,
        default: "none",
        example: "8",
        version: 3,
        effect: Effect::NextStop,
        ..RELEASED
    };
    MAX_MEMORY = Setting {
        name: "max_memory_mib",
        flag: Some("max-memory"),
        label: "maximum of memory",
        help: "The size to which `bell vm set --memory` can raise the running VM, or `none`\n\n\
            It grows in steps of 128M or more, and the maximum is not reserved.",
        group: Group::Hardware,
        kind: kinds::SIZE_OR_NONE,
        default: "none",
        example: "16G",
        version: 3,
        effect: Effect::NextStop,
        ..RELEASED
    };
    KERNEL = Setting {
        name: "kernel",
        flag: Some("kernel"),
        label: "kernel",
        help: "Kernel to boot directly, as an absolute path on the shared storage\n\n\
            It is a bzImage (a distribution's vmlinuz) or an ELF image with a PVH entry point. Without one, \
            the firmware boots the first bootable disk.",
        group: Group::Hardware,
        kind: kinds::PATH,
        default: "",
        example: "/srv/vmlinuz",
        version: 1,
        effect: Effect::NextStop,
        ..RELEASED
    };
    INITRD = Setting {
        name: "initrd",
        flag: Some("initrd"),
        label: "initrd",
        help: "Initial RAM disk for the kernel, as an absolute path on the shared storage",
        group: Group::Hardware,
        kind: kinds::PATH,
        default: "",
        example: "/srv/initrd",
        version: 1,
        effect: Effect::NextStop,
        ..RELEASED
    };
    CMDLINE = Setting {
        name: "cmdline",
        flag: Some("cmdline"),
        label: "command line",
        help: "Kernel command line",
        group: Group::Hardware,
        kind: kinds::REMOVABLE_TEXT,
        default: "",
        example: "console=ttyS0",
        version: 1,
        effect: Effect::NextStop,
        ..RELEASED
    };
    CPU = Setting {
        name: "cpu",
        flag: Some("cpu"),
        label: "CPU model",
        help: "CPU model: common, host, x86-64-v2, x86-64-v3 or x86-64-v4\n\n\
            `common` exposes the CPU features that all of the VM's possible owners support. `host` exposes \
            all features of the node on which the VM starts. An x86-64 level exposes at most the features of \
            that level.\n\n\
            CPU features are fixed at boot. The VM can migrate to, or be restored on, only nodes that \
            support all of them. `bell node show` shows a node's CPU, and `bell explain vm` shows which \
            features a node lacks.",
        group: Group::Hardware,
        kind: kinds::CPU_MODEL,
        default: "common",
        example: "host",
        version: 1,
        effect: Effect::NextStop,
        ..RELEASED
    };
    ARBITER = Setting {
        name: "arbiter",
        flag: Some("arbiter"),
        label: "arbiter",
        help: "Split-brain protection when the VM's node loses its lease: storage or lease\n\n\
            A node loses its lease when it cannot reach the controllers. With `storage`, the VM keeps \
            running: it holds locks on the shared storage, which prevent another node from starting it.\n\n\
            With `lease`, the VM is paused when the lease expires. It is restarted elsewhere only with a \
            fence proof (evidence that the old node can no longer write) from a hardware watchdog, a fence \
            device or an operator. `bell node show` lists the fence proofs available for a node.",
        group: Group::Rules,
        kind: kinds::ARBITER,
        default: "storage",
        example: "lease",
        in_pool: InPool::NoChange,
        version: 1,
        effect: Effect::NextStop,
        kept_by: ALL_BUT_TESTS,
        ..RELEASED
    };
    FIRMWARE = Setting {
        name: "firmware",
        flag: Some("firmware"),
        label: "firmware",
        help: "Firmware: bios or uefi; uefi needs the package ovmf on the nodes",
        group: Group::Pc,
        kind: kinds::FIRMWARE,
        default: "bios",
        example: "uefi",
        version: 2,
        effect: Effect::NextStop,
        ..RELEASED
    };
    DISPLAY = Setting {
        name: "display",
        flag: Some("display"),
        label: "display",
        help: "Graphics adapter: vga or none; `bell vm vnc` and the web console show its screen",
        group: Group::Pc,
        kind: kinds::DISPLAY,
        default: "none",
        example: "vga",
        version: 2,
        effect: Effect::NextStop,
        ..RELEASED
    };
    TPM = Setting {
        name: "tpm",
        flag: Some("tpm"),
        label: "TPM",
        help: "Whether the VM has a TPM 2.0; it needs the package swtpm on the nodes",
        group: Group::Pc,
        kind: kinds::SWITCH,
        default: "off",
        example: "on",
        version: 2,
        effect: Effect::NextStop,
        ..RELEASED
    };
    HYPERV = Setting {
        name: "hyperv",
        flag: Some("hyperv"),
        label: "Hyper-V enlightenments",
        help: "Whether the VM has the Hyper-V enlightenments, for Windows guests",
        group: Group::Pc,
        kind: kinds::SWITCH,
        default: "off",
        example: "on",
        version: 2,
        effect: Effect::NextStop,
        ..RELEASED
    };
    SECURE_BOOT = Setting {
        name: "secure_boot",
        flag: Some("secure-boot"),
        label: "Secure Boot",
        help: "Whether the UEFI firmware starts only signed boot loaders, with Microsoft's keys\n\n\
            For a new VM, this selects UEFI. A later change replaces the firmware and its keys. The firmware \
            has no SMM, so the guest's kernel can change the keys.",
        group: Group::Pc,
        kind: kinds::SWITCH,
        default: "off",
        example: "on",
        version: 3,
        effect: Effect::NextStop,
        ..RELEASED
    };
    CLOCK_OFFSET = Setting {
        name: "clock_offset_minutes",
        flag: None,
        label: "clock offset",
        help: "How far the real-time clock is ahead of UTC, in minutes; later it follows the guest",
        group: Group::Hardware,
        kind: kinds::MINUTES,
        default: "0",
        example: "60",
        check: check_clock_offset,
        version: 3,
        effect: Effect::Creation,
        ..RELEASED
    };
    PRIORITY = Setting {
        name: "priority",
        flag: Some("priority"),
        label: "priority",
        help: "Restart priority: VMs with a higher number are restarted first",
        group: Group::Rules,
        kind: kinds::COUNT,
        default: "0",
        example: "10",
        in_pool: InPool::NoRaise,
        version: 1,
        effect: Effect::Live,
        kept_by: ALL_BUT_TESTS,
        ..RELEASED
    };
    RESTART = Setting {
        name: "restart",
        flag: Some("restart"),
        label: "restart policy",
        help: "Failover policy when the VM's node fails: restart or never",
        group: Group::Rules,
        kind: kinds::RESTART_POLICY,
        default: "restart",
        example: "never",
        version: 1,
        effect: Effect::Live,
        ..RELEASED
    };
    MEMORY_TARGET = Setting {
        name: "memory_target_mib",
        flag: Some("memory-target"),
        label: "balloon target",
        help: "Balloon target: how much of its memory the guest should use, such as 512M, or `all`\n\n\
            A guest with a balloon driver (Linux has one) returns the rest to its node, and takes it back if \
            it would otherwise run out of memory. The target persists across migrations and restarts. The \
            VM's full memory size stays reserved on the node.",
        group: Group::Resources,
        kind: kinds::SIZE_OR_ALL,
        default: "all",
        example: "512M",
        version: 1,
        effect: Effect::Live,
        ..RELEASED
    };
    FAILBACK = Setting {
        name: "failback",
        flag: Some("failback"),
        label: "failback policy",
        help: "When the VM migrates back to a preferred node: never, immediately, or in UTC hours such as 22-6\n\n\
            This does not apply if an operator chose the current node.",
        group: Group::Rules,
        kind: kinds::FAILBACK,
        default: "never",
        example: "22-6",
        version: 1,
        effect: Effect::Live,
        kept_by: ALL_BUT_TESTS,
        ..RELEASED
    };
    RESTARTS = Setting {
        name: "restarts",
        flag: Some("restarts"),
        label: "restart limit",
        help: "Limit on automatic restarts, such as 3/10m for 3 in 10 minutes, or `none`\n\n\
            Beyond it, the VM stays down until an operator starts it.",
        group: Group::Rules,
        kind: kinds::RESTART_LIMIT,
        default: "none",
        example: "3/10m",
        version: 1,
        effect: Effect::Live,
        ..RELEASED
    };
    PRE_COPY = Setting {
        name: "pre_copy",
        flag: Some("pre-copy"),
        label: "pre-copy policy",
        help: "What a migration or save does if pre-copy does not converge: finish, slow-down, give-up or never\n\n\
            Pre-copy copies memory while the guest runs. It does not converge if the guest changes memory \
            faster than it is copied. `finish` then completes anyway, with the predicted downtime; \
            `slow-down` throttles the vCPUs until the downtime target can be met; `give-up` cancels the \
            operation. `never` disables pre-copy, so that all memory is copied while the guest is paused.",
        group: Group::Rules,
        kind: kinds::PRE_COPY,
        default: "finish",
        example: "give-up",
        version: 1,
        effect: Effect::Live,
        kept_by: ALL_BUT_TESTS,
        ..RELEASED
    };
    DOWNTIME = Setting {
        name: "downtime_ms",
        flag: Some("downtime-ms"),
        label: "downtime target",
        help: "Downtime target for live migration, in milliseconds; 0 stands for 50",
        group: Group::Rules,
        kind: kinds::DOWNTIME,
        default: "0",
        example: "200",
        version: 1,
        effect: Effect::Live,
        kept_by: ALL_BUT_TESTS,
        ..RELEASED
    };
    DESCRIPTION = Setting {
        name: "description",
        flag: Some("description"),
        label: "description",
        help: "One line that describes the VM; an empty text removes it",
        group: Group::Guest,
        kind: kinds::TEXT,
        default: "",
        example: "Shop",
        check: |value| kinds::check_line("description", &value.to_string()),
        version: 2,
        effect: Effect::Live,
        ..RELEASED
    };
    HEARTBEAT_RESTART = Setting {
        name: "heartbeat_restart",
        flag: Some("heartbeat-restart"),
        label: "heartbeat timeout",
        help: "Restart the VM when its guest agent stops answering for this long, such as 60s (at least 15s), \
            or `off`\n\n\
            This needs qemu-guest-agent in the guest. A guest whose agent has never answered is not \
            restarted.",
        group: Group::Guest,
        kind: kinds::HEARTBEAT,
        default: "off",
        example: "60s",
        check: check_heartbeat,
        version: 2,
        effect: Effect::Live,
        ..RELEASED
    };
    CPU_WEIGHT = Setting {
        name: "cpu_weight",
        flag: Some("cpu-weight"),
        label: "CPU weight",
        help: "The VM's share of a busy node's CPU time, relative to other VMs: 1 to 10000, or `default` (100)",
        group: Group::Resources,
        kind: kinds::WEIGHT,
        default: "default",
        example: "200",
        check: check_cpu_weight,
        in_pool: InPool::NoRaiseAbove(CPU_WEIGHT_DEFAULT),
        version: 2,
        effect: Effect::Live,
        ..RELEASED
    };
    FAULT_TOLERANCE = Setting {
        name: "fault_tolerance",
        flag: None,
        label: "fault tolerance",
        help: "Whether the VM has a standby, and what happens if that falls behind: off, slow-down or drop",
        group: Group::Rules,
        kind: kinds::FAULT_TOLERANCE,
        default: "off",
        example: "drop",
        version: 3,
        effect: Effect::Live,
        kept_by: ALL_BUT_TESTS,
        ..RELEASED
    };
    CPU_LIMIT = Setting {
        name: "cpu_limit",
        flag: Some("cpu-limit"),
        label: "CPU limit",
        help: "The most CPU time that the VM gets, in percent of one host CPU, such as 150% (at least 10%), or \
            `off`\n\n\
            The limit includes the VMM's own work for devices and migrations. Weight and limit apply to a \
            running VM immediately. They have no effect on a node whose jail is off; see `bell node show`.",
        group: Group::Resources,
        kind: kinds::CPU_PERCENT,
        default: "off",
        example: "150%",
        check: check_cpu_limit,
        in_pool: InPool::OnlyStricter,
        version: 2,
        effect: Effect::Live,
        ..RELEASED
    };
    SMBIOS_UUID = Setting {
        name: "smbios_uuid",
        flag: Some("smbios-uuid"),
        label: "SMBIOS UUID",
        help: "The UUID and serial number that the guest reads from SMBIOS, or `default` for the VM's ID\n\n\
            Windows activation and some licences follow it. A clone and a restore as a new VM get the default.",
        group: Group::Hardware,
        kind: kinds::UUID_OR_DEFAULT,
        default: "default",
        example: "4c4c4544-0042-3510-8054-b4c04f4d3732",
        check: check_smbios_uuid,
        in_pool: InPool::Any,
        version: 4,
        effect: Effect::NextStop,
        kept_by: &[Purpose::Restore, Purpose::Replica, Purpose::Test],
        home: Home::Named,
    };
}

fn check_clock_offset(value: &Value) -> Result<(), SettingError> {
    match value {
        Value::Offset(minutes) if minutes.unsigned_abs() > CLOCK_OFFSET_MINUTES_MAX => {
            Err(SettingError::NotAllowed {
                cause: "the clock offset is out of range".into(),
                remedy: format!("give at most {CLOCK_OFFSET_MINUTES_MAX} minutes either way"),
            })
        }
        _ => Ok(()),
    }
}

fn check_heartbeat(value: &Value) -> Result<(), SettingError> {
    if (1..HEARTBEAT_RESTART_S_MIN).contains(&value.number()) {
        return Err(SettingError::HeartbeatTooShort(HEARTBEAT_RESTART_S_MIN));
    }
    Ok(())
}

fn check_cpu_weight(value: &Value) -> Result<(), SettingError> {
    if value.number() > CPU_WEIGHT_MAX {
        return Err(SettingError::NotAllowed {
            cause: format!("the CPU weight {value} is out of range"),
            remedy: format!("use 1 to {CPU_WEIGHT_MAX}"),
        });
    }
    Ok(())
}

fn check_cpu_limit(value: &Value) -> Result<(), SettingError> {
    let percent = value.number();
    if percent != 0 && !(CPU_LIMIT_PERCENT_MIN..=CPU_LIMIT_PERCENT_MAX).contains(&percent) {
        return Err(SettingError::NotAllowed {
            cause: format!("the CPU limit {percent}% is out of range"),
            remedy: format!(
                "use {CPU_LIMIT_PERCENT_MIN}% to {CPU_LIMIT_PERCENT_MAX}% of one host CPU"
            ),
        });
    }
    Ok(())
}

/// Both values mean that a machine has no UUID (DMTF DSP0134, 7.2.1).
fn check_smbios_uuid(value: &Value) -> Result<(), SettingError> {
    if Uuid::try_parse(&value.to_string()).is_ok_and(|uuid| uuid.is_nil() || uuid.is_max()) {
        return Err(SettingError::NotAllowed {
            cause: "an SMBIOS UUID of all zeros or all ones tells the guest that it has none"
                .into(),
            remedy: "give another, or `default` for the VM's ID".into(),
        });
    }
    Ok(())
}
