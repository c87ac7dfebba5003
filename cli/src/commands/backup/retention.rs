//! Warns before a policy is replaced by one that keeps fewer backups. An omitted rule is no rule, so a user who means to
//! change one count can drop the others, and the next run deletes their backups.

use bellwether_proto::v1;

/// A warning if `new` would prune backups or copies that `old` keeps.
pub fn warning(old: &v1::BackupPolicy, new: &v1::BackupPolicy) -> Option<String> {
    // A request that names no repository keeps the present one.
    let repository = if new.repository.is_empty() { &old.repository } else { &new.repository };
    let mut losses = Vec::new();
    if let Some(change) = reduction_in(repository, old, new.keep) {
        losses.push(format!("backups ({change})"));
    }
    if !new.copy_to.is_empty()
        && let Some(change) = reduction_in(&new.copy_to, old, new.copy_keep)
    {
        losses.push(format!("copies ({change})"));
    }
    if losses.is_empty() {
        return None;
    }
    Some(format!(
        "With this change, policy {} keeps fewer {}. Its next run deletes the others permanently.",
        new.name,
        losses.join(" and fewer ")
    ))
}

/// Compares `keep` with what `old` keeps in that repository, whether as backups or as copies.
fn reduction_in(
    repository: &str,
    old: &v1::BackupPolicy,
    keep: Option<v1::Retention>,
) -> Option<String> {
    if repository == old.repository {
        reduction(old.keep, keep)
    } else if repository == old.copy_to {
        reduction(old.copy_keep, keep)
    } else {
        None
    }
}

/// Describes the counts that fall. A retention without any rule keeps everything.
fn reduction(old: Option<v1::Retention>, new: Option<v1::Retention>) -> Option<String> {
    let old = old.unwrap_or_default();
    let new = new.unwrap_or_default();
    if new == v1::Retention::default() {
        return None;
    }
    if old == v1::Retention::default() {
        return Some("it has kept all".to_owned());
    }
    let rules = [
        ("last", old.last, new.last),
        ("hourly", old.hourly, new.hourly),
        ("daily", old.daily, new.daily),
        ("weekly", old.weekly, new.weekly),
        ("monthly", old.monthly, new.monthly),
    ];
    let mut lowered = Vec::new();
    for (rule, before, after) in rules {
        if after < before {
            lowered.push(format!("{rule} {after} instead of {before}"));
        }
    }
    if lowered.is_empty() { None } else { Some(lowered.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keep(daily: u32, monthly: u32) -> Option<v1::Retention> {
        Some(v1::Retention { daily, monthly, ..Default::default() })
    }

    #[test]
    fn only_a_retention_that_keeps_less_is_a_reduction() {
        assert_eq!(reduction(keep(7, 12), keep(14, 0)).unwrap(), "monthly 0 instead of 12");
        assert_eq!(reduction(None, keep(7, 0)).unwrap(), "it has kept all");
        assert_eq!(reduction(keep(7, 12), keep(14, 12)), None);
        assert_eq!(reduction(keep(7, 12), keep(0, 0)), None);
        assert_eq!(reduction(keep(7, 12), None), None);
    }

    #[test]
    fn each_repository_is_compared_with_what_it_has_kept() {
        let policy = |copy_to: &str, copy_keep| v1::BackupPolicy {
            repository: "nas".into(),
            keep: keep(7, 0),
            copy_to: copy_to.into(),
            copy_keep,
            ..Default::default()
        };
        let old = policy("offsite", keep(30, 12));
        let text = warning(&old, &policy("offsite", keep(30, 0))).unwrap();
        assert!(text.contains("fewer copies (monthly 0 instead of 12)"), "{text}");
        assert_eq!(warning(&old, &policy("tape", keep(30, 0))), None);
        let moved = v1::BackupPolicy { repository: "offsite".into(), ..policy("", None) };
        let text = warning(&old, &moved).unwrap();
        assert!(text.contains("fewer backups (daily 7 instead of 30, monthly 0"), "{text}");
    }
}
