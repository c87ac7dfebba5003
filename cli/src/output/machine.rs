//! Renders VMs and their checkpoints.

use std::collections::BTreeMap;
use std::net::IpAddr;

use bellwether_proto::v1;
use bellwether_types::encryption::is_encrypted;
use bellwether_types::text::{escape, shorten};
use bellwether_types::vm::settings::Setting;
use bellwether_types::{Mac, VmId};

use super::measures::mebibytes;
use super::table::{Sheet, Table, memory, or_dash};
use super::time::{ago, coarse, local, now_ms};

/// The most characters shown of one text from a guest. JSON has all of it.
const GUEST_CHARS_MAX: usize = 200;

/// The table of VMs. The columns of the first release keep their positions. POOL and TAGS are left out if no VM has
/// one.
pub fn vms(vms: &[v1::Vm]) -> Table {
    let has_tags = vms.iter().any(|vm| !vm.tags.is_empty());
    let mut header = vec!["NAME", "STATE", "DESIRED", "NODE", "MEMORY", "VCPUS", "ADDRESS"];
    let has_pools = vms.iter().any(|vm| !vm.pool.is_empty());
    if has_pools {
        header.push("POOL");
    }
    if has_tags {
        header.push("TAGS");
    }
    header.push("NOTE");
    let mut table = Table::new(&header);
    for vm in vms {
        let spec = vm.spec.clone().unwrap_or_default();
        let mut row = vec![
            spec.name,
            vm.state.clone(),
            vm.desired.clone(),
            or_dash(&vm.node),
            memory(spec.memory_mib),
            spec.vcpus.to_string(),
            ip_addresses(vm).next().map_or_else(|| "-".to_owned(), |first| first.to_string()),
        ];
        if has_pools {
            row.push(or_dash(&vm.pool));
        }
        if has_tags {
            row.push(or_dash(&tags(&vm.tags).join(",")));
        }
        row.push(all_notes(vm));
        table.row(row);
    }
    table
}

/// The protections of a VM, by name.
pub fn protections(
    vm: &v1::VmProtection,
) -> impl Iterator<Item = (&'static str, &v1::ProtectionStatus)> {
    let all = [
        ("failover", &vm.failover),
        ("backup", &vm.backup),
        ("replication", &vm.replication),
        ("standby", &vm.standby),
    ];
    all.into_iter().filter_map(|(name, status)| Some((name, status.as_ref()?)))
}

/// The cell `NOTE` of a VM.
fn all_notes(vm: &v1::Vm) -> String {
    let mut notes = Vec::new();
    let first = note(vm);
    if !first.is_empty() {
        notes.push(first);
    }
    for violation in &vm.violations {
        notes.push(format!("violates {}", violation.text));
    }
    if vm.failover_suspension.is_some() {
        notes.push("failover suspended".to_owned());
    }
    if let Some(standby) = &vm.standby
        && !matches!(standby.state.as_str(), "ready" | "waiting")
    {
        notes.push(format!("standby {}", standby.state));
    }
    notes.join("; ")
}

/// A VM's IP addresses. Some come from the untrusted guest, so values that do not parse as an address are left out.
pub fn ip_addresses(vm: &v1::Vm) -> impl Iterator<Item = IpAddr> {
    vm.addresses.iter().filter_map(|text| text.parse().ok())
}

pub(super) fn tags(tags: &BTreeMap<String, String>) -> Vec<String> {
    let tag = |(key, value): (&String, &String)| {
        if value.is_empty() { key.clone() } else { format!("{key}={value}") }
    };
    tags.iter().map(tag).collect()
}

/// The most important note about a VM: why it is pending, its running task, or the reason for its state.
fn note(vm: &v1::Vm) -> String {
    match (vm.pending.as_str(), vm.task, vm.reason.as_str()) {
        ("", 0, "") if vm.quarantined => "quarantined".to_owned(),
        ("", 0, "") if !vm.restoring_backup.is_empty() => "restoring from a backup".to_owned(),
        ("", 0, "") if !vm.filling_image.is_empty() => "filling from its image".to_owned(),
        ("", 0, "") if vm.guest.as_ref().is_some_and(|guest| guest.heartbeat == "lost") => {
            "heartbeat lost".to_owned()
        }
        ("", 0, "") if vm.guest.as_ref().is_some_and(|guest| guest.application == "failed") => {
            "application failed".to_owned()
        }
        ("", 0, "administrator") => "paused by an administrator".to_owned(),
        ("", 0, reason) => reason.to_owned(),
        ("", task, _) => format!("task {task}"),
        (pending, _, _) => pending.to_owned(),
    }
}

/// Renders one VM in detail. `nodes` supplies the names for node IDs, and `tasks` the long-running work on the VM.
pub fn vm(vm: &v1::Vm, nodes: &[v1::Node], tasks: &[v1::Task]) -> String {
    let spec = vm.spec.clone().unwrap_or_default();
    let owners = names(&spec.possible_owners, nodes);
    let mut sheet = Sheet::new();
    sheet
        .add("VM", spec.name.clone())
        .add("ID", vm.id.clone())
        .add("Description", vm.description.clone())
        .add("Pool", vm.pool.clone())
        .add("Tags", tags(&vm.tags).join(", "))
        .add("State", vm.state.clone())
        .add("Reason", vm.reason.clone())
        .add("Desired", vm.desired.clone())
        .add("Pending", vm.pending.clone())
        .add("Node", or_dash(&vm.node))
        .add("Task", if vm.task == 0 { String::new() } else { vm.task.to_string() });
    for task in tasks.iter().filter(|it| it.vm_id == vm.id && !it.operation.is_empty()) {
        sheet.add("Task", format!("{} ({})", task.id, task.subject));
    }
    sheet.add("Address", ip_addresses(vm).map(|it| it.to_string()).collect::<Vec<_>>().join(", "));
    if let Some(suspension) = &vm.failover_suspension {
        let until = super::availability::until(suspension, now_ms());
        sheet.add("Failover", format!("SUSPENDED {until}"));
    }
    if let Some(standby) = &vm.standby {
        sheet
            .add("Standby", super::standby::state(standby))
            .add("When outrun", vm.fault_tolerance.clone());
    }
    hardware(&mut sheet, vm, &spec);
    devices(&mut sheet, vm, &spec);
    for change in &vm.next_changes {
        sheet.add("After next stop", change.clone());
    }
    sheet
        .add("Owners", if owners.is_empty() { "all nodes".into() } else { owners })
        .add("Priority", spec.priority.to_string())
        .add("Restart", spec.restart.clone());
    rules(&mut sheet, &vm.rules.clone().unwrap_or_default(), nodes);
    for broken in &vm.violations {
        sheet.add("Violates", violation(broken));
    }
    sheet
        .add("Arbiter", vm.arbiter.clone())
        .add("Epoch", vm.epoch.to_string())
        .add("Fence proof", vm.fence_proof.clone())
        .add("Guest agent", if vm.guest_agent { "connected".into() } else { String::new() });
    guest_services(&mut sheet, vm);
    backups(&mut sheet, vm);
    for checkpoint in &vm.checkpoints {
        let kind = if checkpoint.disks_only { ", disks only" } else { "" };
        let state = if checkpoint.invalid.is_empty() { &checkpoint.state } else { "invalid" };
        sheet.add("Checkpoint", format!("{} ({state}{kind})", checkpoint.name));
    }
    if let Some(file) = &vm.state_file {
        sheet.add("State file", format!("{} ({})", file.path, mebibytes(file.bytes)));
    }
    sheet.render()
}

fn hardware(sheet: &mut Sheet, vm: &v1::Vm, spec: &v1::VmSpec) {
    sheet.add("Memory", memory(spec.memory_mib));
    if spec.max_memory_mib > 0 {
        sheet.add("Max memory", memory(spec.max_memory_mib));
    }
    if spec.memory_target_mib > 0 {
        sheet.add("Memory target", memory(spec.memory_target_mib));
    }
    if let Some(balloon) = &vm.balloon {
        sheet.add("Ballooned", ballooned(balloon)).add("Free in guest", free_in_guest(balloon));
    }
    sheet.add("vCPUs", spec.vcpus.to_string());
    if spec.max_vcpus > 0 {
        sheet.add("Max vCPUs", spec.max_vcpus.to_string());
    }
    if vm.cpu_weight > 0 {
        sheet.add("CPU weight", vm.cpu_weight.to_string());
    }
    if vm.cpu_limit_percent > 0 {
        sheet.add("CPU limit", format!("{}% of one host CPU", vm.cpu_limit_percent));
    }
    sheet
        .add("CPU model", spec.cpu.clone())
        .add("Kernel", spec.kernel.clone())
        .add("Initrd", spec.initrd.clone())
        .add("Command line", spec.cmdline.clone());
    for text in &spec.oem_strings {
        sheet.add("OEM string", text.clone());
    }
    let machine = spec.hardware.as_ref().map(|it| it.machine.as_str());
    sheet.add(
        "Machine type",
        match spec.machine_revision {
            // A leader of release 0.2 knows no revisions.
            0 => machine.unwrap_or_default().to_owned(),
            revision => format!("{}.{revision}", machine.unwrap_or("virt-1")),
        },
    );
    if let Some(hardware) = &spec.hardware {
        pc_hardware(sheet, hardware, spec);
    }
    for (name, text) in &spec.settings {
        // The cluster may be of a later release, and have more settings.
        let title = Setting::find(name).map_or_else(|_| escape(name), Setting::title);
        sheet.add(&title, text.clone());
    }
}

fn pc_hardware(sheet: &mut Sheet, hardware: &v1::Hardware, spec: &v1::VmSpec) {
    let kept = if spec.keeps_firmware { ", kept with the VM" } else { "" };
    let minutes = spec.clock_offset_minutes;
    let only = |is_shown: bool, text: &str| if is_shown { text.to_owned() } else { String::new() };
    sheet
        .add("Firmware", only(spec.kernel.is_empty(), &format!("{}{kept}", hardware.firmware)))
        .add("Secure Boot", only(hardware.secure_boot, "on"))
        .add("Clock", only(minutes != 0, &format!("UTC {minutes:+} min")))
        .add("Boot order", hardware.boot_order.join(", "))
        .add("Display", hardware.display.clone())
        .add("TPM", only(hardware.tpm, "2.0"))
        .add("Hyper-V", only(hardware.hyperv, "enlightenments on"));
}

fn devices(sheet: &mut Sheet, vm: &v1::Vm, spec: &v1::VmSpec) {
    for disk in &spec.disks {
        let path = &disk.path;
        let notes = disk_notes(disk);
        match vm.managed_disks.get(path) {
            _ if disk.bus == "cdrom" => {
                let is_second = disk.serial == bellwether_types::vm::SECOND_CD_SERIAL;
                let (label, image) = if is_second {
                    ("CD 2", &vm.second_cdrom_image)
                } else {
                    ("CD", &vm.cdrom_image)
                };
                sheet.add(
                    label,
                    if image.is_empty() {
                        path.clone()
                    } else {
                        format!("image {image} at {path}")
                    },
                )
            }
            _ if disk.bus == "nvram" => sheet.add("NVRAM", path.clone()),
            Some(name) => sheet.add("Disk", format!("{name} at {path} ({notes})")),
            None if !vm.seed.is_empty() && *path == vm.seed => {
                sheet.add("Disk", format!("cloud-init seed at {path} ({notes})"))
            }
            None => sheet.add("Disk", format!("{path} ({notes})")),
        };
    }
    for (index, nic) in (0..).zip(&spec.nics) {
        let mac = if nic.mac.is_empty() { default_mac(&vm.id, index) } else { nic.mac.clone() };
        let attached = vm.networks.iter().find(|it| it.mac == mac).cloned().unwrap_or_default();
        sheet.add("NIC", nic_notes(nic, mac, &attached));
        for rule in attached.firewall {
            sheet.add("Firewall rule", rule);
        }
    }
    match vm.quarantine_allow.join(", ") {
        _ if !vm.quarantined => {}
        allowed if allowed.is_empty() => _ = sheet.add("Quarantine", "all traffic is blocked"),
        allowed => {
            _ = sheet.add("Quarantine", format!("traffic is blocked, except with {allowed}"))
        }
    }
}

fn guest_services(sheet: &mut Sheet, vm: &v1::Vm) {
    let guest = vm.guest.clone().unwrap_or_default();
    sheet
        .add("Heartbeat", guest_text(&guest.heartbeat))
        .add("Guest OS", guest_text(&guest.os))
        .add("Guest kernel", guest_text(&guest.kernel))
        .add("Guest host name", guest_text(&guest.hostname));
    if !guest.blocked_commands.is_empty() {
        sheet.add("Blocked in guest", guest_text(&guest.blocked_commands.join(", ")));
    }
    if vm.heartbeat_restart_s > 0 {
        sheet.add("Heartbeat restart", format!("after {} s of silence", vm.heartbeat_restart_s));
    }
    if let Some((has, spec)) = guest.machine.zip(vm.spec.as_ref())
        && (has.vcpus < spec.vcpus || has.memory_mib < spec.memory_mib)
    {
        let size = format!("{} vCPUs and {}", has.vcpus, memory(has.memory_mib));
        sheet.add("Growth", format!("not done yet: it has {size}; the leader's log says why"));
    }
    if let Some(it) = &vm.monitor {
        let action = if it.restart() { "a restart" } else { "an event" };
        let delay = if it.delays_dependents() { "; dependent VMs wait for it" } else { "" };
        let policy = format!(
            "every {} s; {action} after {} failed; start period {} s{delay}",
            it.interval_s(),
            it.failures(),
            it.start_period_s()
        );
        let state = format!("{}: {}", guest.application, guest.application_detail);
        sheet
            .add("Monitor", it.command().to_owned())
            .add("Monitor policy", policy)
            .add("Application", guest_text(state.trim_end_matches(": ")));
    }
    for (key, value) in &vm.values {
        sheet.add("Value for guest", format!("{key}={value}"));
    }
    for (key, value) in &guest.values {
        sheet.add("Value from guest", guest_text(&format!("{key}={value}")));
    }
}

fn backups(sheet: &mut Sheet, vm: &v1::Vm) {
    let last = match vm.last_backup_ms {
        0 => "none".to_owned(),
        at_ms => {
            let age = ago(at_ms, now_ms());
            let repository = &vm.last_backup_repository;
            format!("{age} ({}, in {repository})", local(at_ms))
        }
    };
    sheet.add("Last backup", last);
    if !vm.filling_image.is_empty() {
        sheet.add("Filling", format!("image {} is copied while the VM runs", vm.filling_image));
    }
    if !vm.restoring_backup.is_empty() {
        sheet.add(
            "Restoring",
            format!("its disks are being filled from backup {}", vm.restoring_backup),
        );
    }
}

/// Shortens a text from the guest, and collapses runs of white space. Otherwise a guest could pad its text so that it
/// wraps, and the wrapped part looks like a line that `bell` printed.
fn guest_text(text: &str) -> String {
    let words = escape(text);
    shorten(&words.split_whitespace().collect::<Vec<_>>().join(" "), GUEST_CHARS_MAX)
}

pub fn checkpoints(checkpoints: &[v1::Checkpoint]) -> Table {
    let mut table = Table::new(&["NAME", "STATE", "TAKEN", "SIZE", "KIND", "COPY", "REQUESTED BY"]);
    for checkpoint in checkpoints {
        let v1::Checkpoint { name, state, at_ms, bytes, requested_by, .. } = checkpoint;
        let is_taken = *at_ms > 0;
        table.row(vec![
            name.clone(),
            if checkpoint.invalid.is_empty() {
                state.clone()
            } else {
                format!("invalid: {}", checkpoint.invalid)
            },
            if is_taken { local(*at_ms) } else { "-".into() },
            if is_taken { mebibytes(*bytes) } else { "-".into() },
            if checkpoint.disks_only { "disks" } else { "memory+disks" }.into(),
            if checkpoint.thin { "thin" } else { "full" }.into(),
            requested_by.clone(),
        ]);
    }
    table
}

/// How much memory the guest has returned to its node through the balloon.
fn ballooned(balloon: &v1::BalloonStatus) -> String {
    let target = balloon.target_bytes;
    let actual = balloon.actual_bytes;
    match balloon.has_driver {
        _ if target == 0 && actual == 0 => String::new(),
        false => "none: the guest has no balloon driver".into(),
        true if target == actual => mebibytes(actual),
        true => format!("{} of {} requested", mebibytes(actual), mebibytes(target)),
    }
}

/// The free memory that the guest itself reports, if it does.
fn free_in_guest(balloon: &v1::BalloonStatus) -> String {
    match (balloon.total_bytes, balloon.available_bytes.max(balloon.free_bytes)) {
        (0, _) => String::new(),
        (total, free) => format!("{} of {}", mebibytes(free), mebibytes(total)),
    }
}

/// The default MAC address of a NIC.
fn default_mac(vm_id: &str, index: u8) -> String {
    let id = vm_id.parse::<VmId>();
    id.map(|id| Mac::of(id, index).to_string()).unwrap_or_default()
}

/// A NIC's network, bridge or tap, its addresses and its non-default options.
fn nic_notes(nic: &v1::Nic, mac: String, attached: &v1::NicNetwork) -> String {
    let mut notes = Vec::new();
    if !mac.is_empty() {
        notes.push(mac);
    }
    if !attached.address.is_empty() {
        notes.push(attached.address.clone());
    }
    if nic.model == "e1000" {
        notes.push("e1000".into());
    }
    if nic.vlan > 0 {
        notes.push(format!("VLAN {}", nic.vlan));
    }
    if nic.has_trunk() {
        notes.push(format!("trunk {}", nic.trunk));
    }
    if nic.mbit_s > 0 {
        notes.push(format!("{} Mbit/s", nic.mbit_s));
    }
    if nic.spoofing == "allow" {
        notes.push("allows spoofing".into());
    }
    if nic.isolated {
        notes.push("isolated".into());
    }
    if nic.link == "down" {
        notes.push("link down".into());
    }
    let notes = notes.join(", ");
    let place = match (attached.network.as_str(), nic.tap.as_str()) {
        ("", "") => nic.bridge.clone(),
        ("", tap) => format!("tap {tap}"),
        (network, _) => format!("network {network}"),
    };
    if notes.is_empty() { place } else { format!("{place} ({notes})") }
}

/// A disk's format and its non-default options.
fn disk_notes(disk: &v1::Disk) -> String {
    let mut notes = vec![disk.format.clone()];
    if is_encrypted(&disk.path) {
        notes.push("encrypted".into());
    }
    if disk.bus == "sata" {
        notes.push("SATA".into());
    }
    if disk.sector_bytes > 512 {
        notes.push(format!("{}-byte sectors", disk.sector_bytes));
    }
    if disk.read_only {
        notes.push("read-only".into());
    }
    if !disk.serial.is_empty() {
        notes.push(format!("serial {}", disk.serial));
    }
    if disk.on_error == "report" {
        notes.push("reports errors".into());
    }
    if disk.discard == "ignore" {
        notes.push("ignores discards".into());
    }
    if disk.cache == "host" {
        notes.push("cached by the host".into());
    }
    if disk.mib_s > 0 {
        notes.push(format!("{} MiB/s", disk.mib_s));
    }
    if disk.iops > 0 {
        notes.push(format!("{} IOPS", disk.iops));
    }
    notes.join(", ")
}

/// The names of these nodes, or the ID for an unknown node.
fn names(numbers: &[u64], nodes: &[v1::Node]) -> String {
    let name = |number: &u64| {
        let node = nodes.iter().find(|node| node.id == *number);
        node.map_or_else(|| number.to_string(), |node| node.name.clone())
    };
    numbers.iter().map(name).collect::<Vec<_>>().join(", ")
}

/// Describes a violated rule, with its cause and its remedy.
pub fn violation(v1::RuleViolation { text, cause, remedy, .. }: &v1::RuleViolation) -> String {
    if cause.is_empty() {
        format!("{text}; {remedy}")
    } else {
        format!("{text}: {cause}; {remedy}")
    }
}

/// Adds the rules that are set.
fn rules(sheet: &mut Sheet, rules: &v1::VmRules, nodes: &[v1::Node]) {
    let preferred = names(&rules.preferred_owners, nodes);
    let groups = |groups: &BTreeMap<String, String>| {
        Vec::from_iter(groups.iter().map(|(group, how)| format!("{group} ({how})"))).join(", ")
    };
    let has_preferred = !preferred.is_empty();
    sheet.add("Preferred nodes", preferred);
    if has_preferred {
        let hours = rules.failback.contains('-');
        let unit = if hours { " o'clock UTC" } else { "" };
        sheet.add("Failback", format!("{}{unit}", rules.failback));
    }
    sheet
        .add("Affinity", groups(&rules.affinity))
        .add("Anti-affinity", groups(&rules.anti_affinity))
        .add("Starts after", rules.start_after.join(", "));
    if rules.restarts_max > 0 {
        let period = coarse(rules.restarts_period_s * 1_000);
        sheet.add("Restart limit", format!("at most {} within {period}", rules.restarts_max));
    }
    if !matches!(rules.pre_copy.as_str(), "" | "finish") {
        sheet.add("Pre-copy", rules.pre_copy.clone());
    }
    if rules.downtime_ms > 0 {
        sheet.add("Downtime target", format!("{} ms", rules.downtime_ms));
    }
}
