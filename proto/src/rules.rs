//! Conversions of VM rules and cluster settings. The caller resolves the names of nodes and VMs.

use std::collections::BTreeMap;

use bellwether_types::{ClusterPatch, ClusterSettings, Failback, PreCopy, RestartLimit, Strength};

use crate::{ConvertError, v1};

impl From<ClusterSettings> for v1::ClusterSettings {
    fn from(settings: ClusterSettings) -> Self {
        let ClusterSettings {
            reserve_nodes,
            quarantine_exits,
            quarantine_window_s,
            quarantine_s,
            pre_copy_mib_s,
        } = settings;
        Self {
            reserve_nodes,
            quarantine_exits,
            quarantine_window_s,
            quarantine_s,
            pre_copy_mib_s,
            reserve_domain: "none".to_owned(),
            ..Self::default()
        }
    }
}

impl From<v1::SetClusterRequest> for ClusterPatch {
    fn from(request: v1::SetClusterRequest) -> Self {
        let v1::SetClusterRequest {
            reserve_nodes,
            quarantine_exits,
            quarantine_window_s,
            quarantine_s,
            pre_copy_mib_s,
            // The request's other fields are not part of this patch. The controller stores them in the topology and in
            // the placement policy.
            ..
        } = request;
        Self { reserve_nodes, quarantine_exits, quarantine_window_s, quarantine_s, pre_copy_mib_s }
    }
}

/// Parses a failback policy; an empty string gives `None`.
pub fn failback(word: &str) -> Result<Option<Failback>, ConvertError> {
    if word.is_empty() {
        return Ok(None);
    }
    Failback::from_word(word).map(Some).ok_or_else(|| ConvertError::Invalid {
        field: "failback",
        value: word.to_owned(),
        expected: "give never, immediately, or hours of the day in UTC like 22-6",
    })
}

/// Parses a pre-copy policy; an empty string gives `None`.
pub fn pre_copy(word: &str) -> Result<Option<PreCopy>, ConvertError> {
    if word.is_empty() {
        return Ok(None);
    }
    PreCopy::from_word(word).map(Some).ok_or_else(|| ConvertError::Invalid {
        field: "pre_copy",
        value: word.to_owned(),
        expected: "give finish, slow-down, give-up or never",
    })
}

/// Parses anti-affinity groups.
pub fn groups(groups: v1::Groups) -> Result<BTreeMap<String, Strength>, ConvertError> {
    groups_of("anti_affinity", groups)
}

pub fn affinity(groups: v1::Groups) -> Result<BTreeMap<String, Strength>, ConvertError> {
    groups_of("affinity", groups)
}

fn groups_of(
    field: &'static str,
    groups: v1::Groups,
) -> Result<BTreeMap<String, Strength>, ConvertError> {
    let strength = |(group, word): (String, String)| match Strength::from_word(&word) {
        Some(strength) => Ok((group, strength)),
        None => {
            Err(ConvertError::Invalid { field, value: word, expected: "a group is soft or hard" })
        }
    };
    groups.groups.into_iter().map(strength).collect()
}

pub fn restart_limit(limit: v1::RestartLimit) -> Option<RestartLimit> {
    let v1::RestartLimit { times, period_s } = limit;
    (times > 0).then_some(RestartLimit { times, period_s })
}
