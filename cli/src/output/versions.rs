//! The lines of `bell cluster status` about the cluster version and the releases of the members.

use std::collections::BTreeMap;

use bellwether_proto::v1;

use super::table::Sheet;

pub(super) fn add(sheet: &mut Sheet, status: &v1::ClusterStatus) {
    // A controller of the first release reports no versions, so this field is 0 and there is nothing to show.
    if status.cluster_version == 0 {
        return;
    }
    let mut controllers = BTreeMap::<&str, Vec<String>>::new();
    for controller in &status.controllers {
        let release = match (controller.release.as_str(), controller.max_cluster_version) {
            (_, 0) => "unknown",
            ("", _) => "0.1.0",
            (release, _) => release,
        };
        controllers.entry(release).or_default().push(name(controller));
    }
    let agents = status.node_releases.iter().map(|(it, nodes)| (it.as_str(), nodes.nodes.clone()));
    sheet
        .add("Version", cluster_version(status))
        .add("Controllers", by_release(controllers))
        .add("Agents", by_release(agents.collect()));
}

fn name(controller: &v1::ControllerStatus) -> String {
    controller.member.as_ref().map(|member| member.name.clone()).unwrap_or_default()
}

/// The version, and which controllers keep it from rising.
fn cluster_version(status: &v1::ClusterStatus) -> String {
    let version = status.cluster_version;
    let controllers = &status.controllers;
    let highest = controllers.iter().map(|it| it.max_cluster_version).max().unwrap_or(version);
    let behind = controllers.iter().filter(|it| it.max_cluster_version < highest);
    match behind.map(name).collect::<Vec<_>>() {
        names if highest > version && !names.is_empty() => {
            format!("{version}; upgrades to {highest} once supported by {}", names.join(", "))
        }
        _ => version.to_string(),
    }
}

/// Lists the releases in use, and names the members only if their releases differ.
fn by_release(members: BTreeMap<&str, Vec<String>>) -> String {
    let is_uniform = members.len() == 1;
    let each = members.into_iter().map(|(release, names)| {
        if is_uniform { release.to_owned() } else { format!("{release} on {}", names.join(", ")) }
    });
    each.collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upgrade_status_shows_members_not_yet_upgraded() {
        let controller = |name: &str, release: &str, max_cluster_version| v1::ControllerStatus {
            member: Some(v1::Member { name: name.into(), ..Default::default() }),
            release: release.into(),
            max_cluster_version,
            ..Default::default()
        };
        let status = v1::ClusterStatus {
            cluster_version: 1,
            controllers: vec![
                controller("a", "0.2.0", 2),
                controller("b", "", 1),
                controller("c", "", 0),
            ],
            node_releases: [("0.1.0".into(), v1::NodeNames { nodes: vec!["a".into()] })].into(),
            ..Default::default()
        };
        let mut sheet = Sheet::new();
        add(&mut sheet, &status);
        let expected = [
            "Version      1; upgrades to 2 once supported by b, c",
            "Controllers  0.1.0 on b; 0.2.0 on a; unknown on c",
            "Agents       0.1.0",
        ];
        assert_eq!(sheet.render().lines().collect::<Vec<_>>(), expected);
    }
}
