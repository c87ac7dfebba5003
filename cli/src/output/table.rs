//! Renders tables and sheets (lists of labelled values): pure functions from API messages and the time to text.

use bellwether_proto::v1;
use comfy_table::{ContentArrangement, presets};

use super::escape;
use super::measures::{activity, exact_measures, measure, measures};
use super::time::{ago, coarse, duration_us, local};
use crate::contexts::Contexts;
use crate::legacy::was_cancelled;

/// A borderless table whose columns fit their contents.
pub struct Table {
    inner: comfy_table::Table,
}

impl Table {
    pub fn new(header: &[&str]) -> Self {
        let mut inner = comfy_table::Table::new();
        inner.load_style(presets::NOTHING);
        inner.set_header(header.iter().copied());
        for column in inner.column_iter_mut() {
            column.set_padding((0, 2));
        }
        Self { inner }
    }

    pub fn row(&mut self, cells: Vec<String>) {
        self.inner.add_row(cells.iter().map(|cell| escape(cell)));
    }

    /// Adds columns, with one list of cells for each row. They go at the end, but before a last column of free text.
    pub fn add_columns(&mut self, header: &[&str], cells: Vec<Vec<String>>) {
        let texts = |row: &comfy_table::Row| Vec::from_iter(row.cell_iter().map(|it| it.content()));
        let old_header = self.inner.header().map(texts).unwrap_or_default();
        let mut titles = Vec::from_iter(old_header.iter().map(String::as_str));
        let at = titles.len() - usize::from(titles.last() == Some(&"NOTE"));
        titles.splice(at..at, header.iter().copied());
        let mut wider = Self::new(&titles);
        for (row, cells) in self.inner.row_iter().zip(cells) {
            let mut row = texts(row);
            row.splice(at..at, cells.iter().map(|cell| escape(cell)));
            wider.inner.add_row(row);
        }
        *self = wider;
    }

    pub fn is_empty(&self) -> bool {
        self.inner.is_empty()
    }

    /// Renders the table, wrapped to `width`. With `None`, lines are not wrapped.
    pub fn render(&self, width: Option<u16>) -> String {
        let mut table = self.inner.clone();
        if let Some(columns) = width {
            table.set_content_arrangement(ContentArrangement::Dynamic).set_width(columns);
        }
        table.force_no_tty();
        table.trim_fmt()
    }
}

/// Labelled values, one per line. Empty values are omitted.
pub struct Sheet {
    lines: Vec<(String, String)>,
}

impl Sheet {
    pub const fn new() -> Self {
        Self { lines: Vec::new() }
    }

    pub fn add(&mut self, name: &str, value: impl Into<String>) -> &mut Self {
        let value = value.into();
        if !value.is_empty() {
            self.lines.push((name.to_owned(), escape(&value)));
        }
        self
    }

    pub fn render(&self) -> String {
        let width = self.lines.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
        self.lines.iter().map(|(name, value)| format!("{name:width$}  {value}\n")).collect()
    }
}

pub(super) fn or_dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { text.to_owned() }
}

/// Formats a memory size, in GiB if that is a whole number.
pub(super) fn memory(mib: u64) -> String {
    match mib {
        mib if mib >= 1024 && mib.is_multiple_of(1024) => format!("{}G", mib / 1024),
        mib => format!("{mib}M"),
    }
}

/// The columns SITE and RACK. A table of hosts has them only if at least one host is labelled.
struct LabelColumns {
    are_shown: bool,
}

impl LabelColumns {
    fn of<'a>(mut labels: impl Iterator<Item = &'a String>) -> Self {
        Self { are_shown: labels.any(|label| !label.is_empty()) }
    }

    fn table(&self, header: &[&str]) -> Table {
        let mut header = header.to_vec();
        if self.are_shown {
            header.extend(["SITE", "RACK"]);
        }
        Table::new(&header)
    }

    fn append(&self, mut cells: Vec<String>, site: &str, rack: &str) -> Vec<String> {
        if self.are_shown {
            cells.extend([or_dash(site), or_dash(rack)]);
        }
        cells
    }
}

pub fn nodes(nodes: &[v1::Node]) -> Table {
    let labels = LabelColumns::of(nodes.iter().flat_map(|node| [&node.site, &node.rack]));
    let mut table =
        labels.table(&["NAME", "ID", "PHASE", "ADDRESS", "MEMORY", "VCPUS", "VMS", "LAST SEEN"]);
    for node in nodes {
        let cells = vec![
            node.name.clone(),
            node.id.to_string(),
            phase(node),
            node.address.clone(),
            format!("{}/{}", memory(node.memory_used_mib), memory(node.memory_mib)),
            format!("{}/{}", node.vcpus_used, node.vcpus),
            node.vms.len().to_string(),
            last_seen(node.heard_ms_ago),
        ];
        table.row(labels.append(cells, &node.site, &node.rack));
    }
    table
}

/// The node's phase, and its quarantine if it has one.
fn phase(node: &v1::Node) -> String {
    match node.quarantine_left_s {
        0 => node.phase.clone(),
        _ => format!("{}, quarantined", node.phase),
    }
}

/// Formats the time since a member's last contact. A leader knows only the contacts since its own election.
fn last_seen(ms_ago: Option<u64>) -> String {
    match ms_ago {
        None => "not by this leader".to_owned(),
        Some(passed) => ago(0, passed),
    }
}

pub fn node(node: &v1::Node) -> String {
    let mut sheet = Sheet::new();
    sheet
        .add("Node", format!("{} (ID {})", node.name, node.id))
        .add("Phase", phase(node))
        .add("Reason", node.reason.clone())
        .add("Quarantine", quarantine(node))
        .add("Address", node.address.clone())
        .add("Site", node.site.clone())
        .add("Rack", node.rack.clone())
        .add("Last seen", last_seen(node.heard_ms_ago))
        .add(
            "Memory",
            format!("{} of {} used", memory(node.memory_used_mib), memory(node.memory_mib)),
        )
        .add("vCPUs", format!("{} of {} used", node.vcpus_used, node.vcpus))
        .add("VMs", or_dash(&node.vms.join(", ")))
        .add("Standbys", node.standbys.join(", "))
        .add("Drained VMs", node.returning_vms.join(", "))
        .add("Boot ID", node.boot_id.clone())
        .add("CPU", cpu(node))
        .add("Version", node.version.clone())
        .add("Capabilities", node.capabilities.join(", "))
        .add("Jail", node.jail.clone())
        .add("Storage", node.storage.clone());
    for (vm, why) in &node.not_returned {
        sheet.add("Not returned", format!("{vm}: {why}"));
    }
    for proof in &node.proofs {
        sheet.add("Fence proof", fence_proof(proof));
    }
    for storage in &node.fencing {
        sheet.add("Fencing", fencing(storage));
    }
    sheet.add("Slow failover", slow_failover(&node.vms_waiting_for_lease));
    sheet.render()
}

/// The CPU level and properties that the node can offer to guests.
fn cpu(node: &v1::Node) -> String {
    let Some(known) = &node.processor else { return String::new() };
    let vendor = &known.vendor;
    let bits = known.address_bits;
    let mhz = known.tsc_khz / 1_000;
    let scales = if known.scales_tsc { ", TSC scaling" } else { "" };
    format!("{} ({vendor}, {bits}-bit addresses, {mhz} MHz{scales})", node.cpu_level)
}

/// One fence proof of a node: how long it takes, or why it is unavailable.
fn fence_proof(proof: &v1::ProofOutlook) -> String {
    let v1::ProofOutlook { proof, arbiter, after_ms, text } = proof;
    match after_ms {
        Some(ms) => format!("{proof}: {} (arbiter {arbiter}): {text}", after_last_contact(*ms)),
        None => format!("{proof}: unavailable (arbiter {arbiter}): {text}"),
    }
}

fn after_last_contact(ms: u64) -> String {
    format!("{}.{} s after last contact", ms / 1_000, ms % 1_000 / 100)
}

fn fencing(outlook: &v1::FencingOutlook) -> String {
    let v1::FencingOutlook { storage, method, after_ms, reason } = outlook;
    let when = after_ms.map_or_else(|| "when it releases the locks".into(), after_last_contact);
    format!("storage {storage}: {method}, {when}: {reason}")
}

fn slow_failover(vms: &[String]) -> String {
    match vms {
        [] => String::new(),
        _ => format!(
            "{} would wait for the storage server's lease; migrate or restart them once all their \
             storages use ownership, or all use eviction",
            vms.join(", ")
        ),
    }
}

fn quarantine(node: &v1::Node) -> String {
    match (node.quarantine_left_s, node.losses) {
        (0, 0) => String::new(),
        (0, losses) => format!("no; recent failures: {losses}"),
        (left, _) => format!("excluded from placement for another {}", coarse(left * 1_000)),
    }
}

pub fn tasks(tasks: &[v1::Task], now_ms: u64) -> Table {
    let has_subjects = tasks.iter().any(|task| !task.subject.is_empty());
    let mut columns = vec!["ID", "KIND", "VM", "STEP", "OUTCOME", "STARTED", "DURATION"];
    if has_subjects {
        columns.push("SUBJECT");
    }
    columns.push("ERROR");
    let mut table = Table::new(&columns);
    for task in tasks {
        let mut row = vec![
            task.id.to_string(),
            task.kind.clone(),
            or_dash(&task.vm_name),
            activity(task).unwrap_or_else(|| task.step.clone()),
            task_outcome(task).to_owned(),
            ago(task.created_at_ms, now_ms),
            took(task, now_ms),
        ];
        if has_subjects {
            row.push(or_dash(&task.subject));
        }
        row.push(if task.error.is_empty() { task.warning.clone() } else { task.error.clone() });
        table.row(row);
    }
    table
}

/// A task's outcome for text output. The API reports a cancelled task as `failed`.
pub(super) fn task_outcome(task: &v1::Task) -> &str {
    if task.outcome == "failed" && was_cancelled(task) { "cancelled" } else { &task.outcome }
}

fn took(task: &v1::Task, now_ms: u64) -> String {
    let end = if task.ended_at_ms == 0 { now_ms } else { task.ended_at_ms };
    coarse(end.saturating_sub(task.created_at_ms))
}

pub fn task(task: &v1::Task, now_ms: u64) -> String {
    let mut sheet = Sheet::new();
    sheet
        .add("Task", task.id.to_string())
        .add("Kind", task.kind.clone())
        .add("Operation", task.operation.clone())
        .add("VM", task.vm_name.clone())
        .add("Subject", task.subject.clone())
        .add("From", task.source.clone())
        .add("To", task.destination.clone())
        .add("Via", task.via.clone())
        .add("Step", task.step.clone())
        .add("Activity", activity(task).unwrap_or_default())
        .add("Outcome", task_outcome(task).to_owned())
        .add("Error", task.error.clone())
        .add("Warning", task.warning.clone())
        .add("Requested by", task.requested_by.clone())
        .add(
            "Started",
            format!("{} ({})", local(task.created_at_ms), ago(task.created_at_ms, now_ms)),
        )
        .add("Duration", took(task, now_ms))
        .add("Fence proof", task.fence_proof.clone())
        .add("Measurements", exact_measures(task).join(", "));
    let log =
        task.log.iter().map(|line| format!("  {}  {}\n", local(line.at_ms), escape(&line.text)));
    let log: String = log.collect();
    if log.is_empty() { sheet.render() } else { format!("{}Log\n{log}", sheet.render()) }
}

/// The outcome of a checkpoint, and how long it paused the guest.
pub fn checkpoint_summary(task: &v1::Task) -> String {
    let outcome = task.log.last().map(|line| escape(&line.text)).unwrap_or_default();
    match task.measures.get("outage_us") {
        Some(us) => format!("{outcome}; the guest was paused for {}", duration_us(*us)),
        None => outcome,
    }
}

/// A migration's source, destination and downtime.
pub fn migration(task: &v1::Task) -> String {
    let path = format!("{} -> {}", or_dash(&task.source), or_dash(&task.destination));
    let downtime = match task.measures.get("outage_us") {
        Some(us) => format!("downtime {}", duration_us(*us)),
        None => "downtime not measured".to_owned(),
    };
    let parts = measures(task, measure);
    let detail = if parts.is_empty() { String::new() } else { format!("\n  {}", parts.join(", ")) };
    // An older leader does not report whether the migration used the storage or the network.
    let via =
        if task.via.is_empty() { String::new() } else { format!(", via {}", escape(&task.via)) };
    format!("VM {} migrated {path}: {downtime}{via}{detail}", task.vm_name)
}

pub fn cluster_status(status: &v1::ClusterStatus) -> String {
    let mut sheet = Sheet::new();
    if let Some(shutdown) = &status.shutdown {
        sheet.add("State", super::shutdown::describe(shutdown));
    }
    let leader = status.controllers.iter().find(|controller| controller.leader);
    let leader = leader.and_then(|controller| controller.member.as_ref());
    sheet
        .add("Cluster", format!("{} ({})", status.name, status.cluster_id))
        .add("Leader", leader.map_or("none".to_owned(), |member| member.name.clone()))
        .add("Term", status.term.to_string())
        .add("Nodes", format!("{} of {} online", status.nodes_online, status.nodes_total))
        .add("VMs", format!("{} of {} running", status.vms_running, status.vms_total))
        .add("Storage", status.storage.clone());
    super::versions::add(&mut sheet, status);
    if let Some(recovery) = &status.recovery {
        super::cluster_recovery::add(&mut sheet, recovery);
    }
    if let Some(known) = &status.settings {
        settings(&mut sheet, known);
    }
    let labels = LabelColumns::of(status.controllers.iter().flat_map(|it| [&it.site, &it.rack]));
    let mut table = labels.table(&["CONTROLLER", "ID", "ADDRESS", "ROLE", "LAST SEEN", "LOG"]);
    for controller in &status.controllers {
        let member = controller.member.clone().unwrap_or_default();
        let cells = vec![
            member.name,
            member.id.to_string(),
            member.address,
            raft_role(controller).to_owned(),
            last_seen(controller.heard_ms_ago),
            log_position(controller, status.last_applied),
        ];
        table.row(labels.append(cells, &controller.site, &controller.rack));
    }
    let banner = super::incident::banner(&status.incidents)
        + &super::availability::banner(&status.failover_suspensions, super::now_ms());
    let gap = if banner.is_empty() { "" } else { "\n" };
    format!("{banner}{gap}{}\n{}", sheet.render(), table.render(None))
}

fn settings(sheet: &mut Sheet, settings: &v1::ClusterSettings) {
    let reserve = match (settings.reserve_nodes, settings.reserve_domain.as_str()) {
        (0, "" | "none") => "none".to_owned(),
        (nodes, "" | "none") => format!("failover capacity for {nodes} of the nodes"),
        (0, kind) => format!("failover capacity for any one {kind}"),
        (nodes, kind) => format!("failover capacity for {nodes} of the nodes, or any one {kind}"),
    };
    let quarantine = match settings.quarantine_exits {
        0 => "never".to_owned(),
        exits => format!(
            "{} after {exits} failures within {}",
            coarse(settings.quarantine_s * 1_000),
            coarse(settings.quarantine_window_s * 1_000)
        ),
    };
    sheet.add("Reserve", reserve).add("Quarantine", quarantine);
    if settings.pre_copy_mib_s > 0 {
        sheet.add(
            "Pre-copy",
            format!("{} MiB/s, divided by drain_parallel for each copy", settings.pre_copy_mib_s),
        );
    }
    // An older leader reports none of the following settings, which shows as an empty `host_shutdown`.
    if !settings.host_shutdown.is_empty() {
        let word = |is_on: bool| if is_on { "on" } else { "off" }.to_owned();
        let balance = word(settings.balance);
        let threshold = settings.balance_threshold_percent;
        sheet
            .add("Return after drain", word(settings.return_after_drain))
            .add("Enforce rules", word(settings.enforce_rules))
            .add("Balance", format!("{balance}, threshold {threshold}%"))
            .add("Thin checkpoints", word(settings.thin_checkpoints))
            .add("Host shutdown", settings.host_shutdown.clone());
    }
    match (settings.migrate_via.as_str(), settings.migration_network.as_str()) {
        ("", _) => {}
        (via, "none") => _ = sheet.add("Migration", format!("via {via}")),
        (via, network) => {
            _ = sheet.add("Migration", format!("via {via}, migration network {network}"))
        }
    }
}

const fn raft_role(controller: &v1::ControllerStatus) -> &'static str {
    match (controller.leader, controller.voter) {
        _ if controller.silent => "unreachable",
        (true, _) => "leader",
        (false, true) => "follower",
        (false, false) => "learner",
    }
}

fn log_position(controller: &v1::ControllerStatus, last_applied: u64) -> String {
    match (controller.leader, controller.matched) {
        (true, _) => last_applied.to_string(),
        (false, 0) => "-".to_owned(),
        (false, matched) if matched >= last_applied => matched.to_string(),
        (false, matched) => format!("{matched} ({} behind)", last_applied - matched),
    }
}

/// Formats an event as one line. `bell event list` uses it both with and without `--follow`.
pub fn event_line(event: &v1::Event) -> String {
    let mut about = String::new();
    for (name, value) in [("vm", &event.vm), ("node", &event.node)] {
        if !value.is_empty() {
            about.push_str(&format!("{name}={value} "));
        }
    }
    if event.task != 0 {
        about.push_str(&format!("task={} ", event.task));
    }
    let v1::Event { seq, level, text, .. } = event;
    escape(&format!("{seq:>5}  {}  {level:5}  {about}{text}", local(event.at_ms)))
}

/// The result of one check of `bell cluster validate`.
pub fn finding_line(finding: &v1::Finding) -> String {
    let v1::Finding { node, check, verdict, text } = finding;
    let verdict = if verdict == "failed" { "FAILED" } else { verdict };
    escape(&format!("{verdict:7}  {node:10}  {check:11}  {text}"))
}

pub fn contexts(all: &Contexts) -> Table {
    let mut table = Table::new(&["CURRENT", "NAME", "ENDPOINTS", "IDENTITY"]);
    for (name, context) in &all.contexts {
        let current = all.current.as_ref() == Some(name);
        let endpoints: Vec<_> = context.endpoints.iter().map(ToString::to_string).collect();
        table.row(vec![
            if current { "*".into() } else { String::new() },
            name.clone(),
            endpoints.join(" "),
            context.identity.display().to_string(),
        ]);
    }
    table
}

#[cfg(test)]
mod tests;
