//! Facts that older controllers give only as text. Each function prefers the field that newer ones set.

use bellwether_proto::v1;

/// Whether a task was cancelled. Older controllers, which set no `operation`, show that only by how the error text
/// begins.
pub fn was_cancelled(task: &v1::Task) -> bool {
    task.cancelled || (task.operation.is_empty() && task.error.starts_with("cancelled by "))
}

/// A sentence for each disk that a task has moved.
pub fn moved_disks(task: &v1::Task) -> Vec<&String> {
    if !task.results.is_empty() {
        return task.results.iter().collect();
    }
    task.log.iter().map(|line| &line.text).filter(|text| text.starts_with("disk /")).collect()
}

/// Whether a drain's forecast says that this VM cannot migrate, and so keeps running on the drained node.
pub fn keeps_running(vm: &v1::ForecastStuck) -> bool {
    vm.keeps_running.unwrap_or_else(|| vm.reason.starts_with("keeps running on "))
}

/// The arbiter that a VM has after its next stop.
pub fn next_arbiter(vm: &v1::Vm) -> &str {
    if !vm.next_arbiter.is_empty() {
        return &vm.next_arbiter;
    }
    let pending = vm.next_changes.iter().find_map(|change| change.strip_prefix("arbiter "));
    pending.unwrap_or(vm.arbiter.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_structured_field_takes_precedence_over_legacy_text() {
        let reason = "keeps running on n1".to_owned();
        let older = v1::ForecastStuck { reason, ..Default::default() };
        assert!(keeps_running(&older));
        assert!(!keeps_running(&v1::ForecastStuck { keeps_running: Some(false), ..older }));

        let log = vec![v1::TaskLine { text: "disk /a is slow".into(), ..Default::default() }];
        let older = v1::Task { log, ..Default::default() };
        assert_eq!(moved_disks(&older), ["disk /a is slow"]);
        assert_eq!(moved_disks(&v1::Task { results: vec!["moved".into()], ..older }), ["moved"]);

        let settled = v1::Vm { arbiter: "storage".into(), ..Default::default() };
        assert_eq!(next_arbiter(&settled), "storage");
        let older = v1::Vm { next_changes: vec!["arbiter lease".into()], ..settled };
        assert_eq!(next_arbiter(&older), "lease");
        assert_eq!(next_arbiter(&v1::Vm { next_arbiter: "storage".into(), ..older }), "storage");
    }
}
