//! The output of `bell vm import --dry-run`, and of `bell vm cutover --dry-run` and `--list`.

use bellwether_proto::v1;
use bellwether_types::size::describe;

use super::machine::tags;
use super::table::{Sheet, Table, memory, or_dash};
use super::time::{ago, coarse_s};

/// The plan for the VM that `file` describes.
pub fn source_vm(file: &str, plan: &v1::VmImportPlan) -> String {
    let mut sheet = Sheet::new();
    sheet.add("VM", &plan.name).add("From", file).add("Storage", &plan.storage);
    sheet.add("Method", method(plan));
    add_each(&mut sheet, "Changes", &changes(plan));
    add_each(&mut sheet, "Kept", &plan.kept);
    add_each(&mut sheet, "Differs", &plan.differences);
    add_each(&mut sheet, "Warning", &plan.warnings);
    add_each(&mut sheet, "Blocked", &plan.blockers);
    let downtime = match plan.downtime_s {
        Some(s) => format!("about {}, plus the guest's shutdown and boot", coarse_s(s.max(1))),
        None => "unknown".to_owned(),
    };
    sheet.add("Downtime", downtime).render()
}

fn method(plan: &v1::VmImportPlan) -> String {
    match plan.method.as_str() {
        "copy" if !plan.node.is_empty() => {
            format!("copy: node {} reads the disks in place", plan.node)
        }
        "adopt" if plan.needs_confirmation => {
            "adopt: the files are moved, so the source loses its disks; this needs confirmation"
                .into()
        }
        "adopt" => "adopt: the files are taken without a copy".into(),
        "upload" if !plan.why_upload.is_empty() => format!("upload: {}", plan.why_upload),
        other => other.into(),
    }
}

/// A sentence for each disk, which says how a cutover finds its changes.
pub fn changes(plan: &v1::VmImportPlan) -> Vec<String> {
    let described = plan.source.as_ref().map(|vm| vm.disks.as_slice()).unwrap_or_default();
    let mut sentences = Vec::new();
    for (index, changes) in plan.changes.iter().enumerate() {
        let size = describe(changes.bytes);
        let how = match changes.method.as_str() {
            "unchanged" => "is unchanged".to_owned(),
            "differencing" => format!("has {size} of changes in its differencing disk"),
            "bitmap" => format!("has {size} of changes by its dirty bitmap"),
            "compare" => format!("is compared block by block ({size}), because {}", changes.why),
            other => format!("has changes that are found by {other}"),
        };
        let label = described.get(index).map_or(index.to_string(), |disk| disk.label.clone());
        sentences.push(format!("disk {label} {how}"));
    }
    sentences
}

pub fn warm_imports(imports: &[v1::WarmImport], now_ms: u64) -> Table {
    let mut table = Table::new(&[
        "NAME",
        "STATE",
        "PRODUCT",
        "SIZE",
        "TAGS",
        "CHANGES BY",
        "LAST TEST",
        "TASK",
    ]);
    for import in imports {
        let last_test = match &import.last_test {
            Some(test) if test.error.is_empty() => format!("passed {}", ago(test.at_ms, now_ms)),
            Some(test) => format!("failed {}", ago(test.at_ms, now_ms)),
            None => "-".to_owned(),
        };
        table.row(vec![
            import.name.clone(),
            import.state.clone(),
            import.product.clone(),
            describe(import.disk_bytes.iter().copied().fold(0, u64::saturating_add)),
            or_dash(&tags(&import.tags).join(",")),
            or_dash(&expected_methods(import).join(",")),
            last_test,
            import.task.to_string(),
        ]);
    }
    table
}

/// How a cutover would find the changes of the disks if the source keeps what their marks rely on; each method once.
fn expected_methods(import: &v1::WarmImport) -> Vec<&'static str> {
    let mut methods = Vec::new();
    for mark in &import.marks {
        let method = if import.revision > 0 {
            "compare"
        } else if !mark.bitmap.is_empty() {
            "bitmap"
        } else if mark.version.is_empty() {
            "compare"
        } else if import.product == "hyperv" {
            "differencing"
        } else {
            "compare if written"
        };
        if !methods.contains(&method) {
            methods.push(method);
        }
    }
    methods
}

/// The plan for an OVA.
pub fn appliance(plan: &v1::ImportPlan) -> String {
    let mut sheet = Sheet::new();
    if let Some(spec) = &plan.spec {
        sheet.add("VM", &spec.name).add("vCPUs", spec.vcpus.to_string());
        sheet.add("Memory", memory(spec.memory_mib));
    }
    add_each(&mut sheet, "Note", &plan.notes);
    add_each(&mut sheet, "Warning", &plan.warnings);
    sheet.render()
}

fn add_each(sheet: &mut Sheet, label: &str, values: &[String]) {
    for value in values {
        sheet.add(label, value);
    }
}
