//! The output of `bell vm import --dry-run`.

use bellwether_proto::v1;

use super::table::{Sheet, memory};
use super::time::coarse_s;

/// The plan for the VM that `file` describes.
pub fn source_vm(file: &str, plan: &v1::VmImportPlan) -> String {
    let mut sheet = Sheet::new();
    sheet.add("VM", &plan.name).add("From", file).add("Storage", &plan.storage);
    sheet.add("Method", method(plan));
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
        "copy" => format!("copy: node {} reads the disks in place", plan.node),
        "adopt" if plan.needs_confirmation => {
            "adopt: the files are moved, so the source loses its disks; this needs confirmation"
                .into()
        }
        "adopt" => "adopt: the files are taken without a copy".into(),
        "upload" if !plan.why_upload.is_empty() => format!("upload: {}", plan.why_upload),
        other => other.into(),
    }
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
