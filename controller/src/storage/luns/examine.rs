//! Has the nodes examine their LUNs, and decides from all their findings whether one can become a storage.

use std::collections::BTreeSet;
use std::time::Duration;

use bellwether_core::Node;
use bellwether_proto::v1;
use futures::future::join_all;

use super::agent;
use crate::base::agents::{why, within};
use crate::base::controller::Controller;
use crate::base::error::Error;

/// Each node's findings, by its name.
pub struct Findings(Vec<(String, Result<Vec<v1::ExaminedLun>, String>)>);

/// The contents of a LUN.
#[derive(PartialEq, Eq, Debug)]
pub enum Contents {
    Blank,
    /// A storage of this cluster, or a copy of one, with the UUID of its file system.
    Own(String),
    /// The signatures of other data.
    Data(String),
}

/// A LUN that all nodes can use.
#[derive(PartialEq, Eq, Debug)]
pub struct Usable {
    pub contents: Contents,
    pub uses_multipath: bool,
    /// The epoch in its reservation.
    pub epoch: u32,
}

impl Findings {
    pub async fn collect(controller: &Controller, mut request: v1::ExamineLunsRequest) -> Self {
        let nodes = {
            let state = controller.state();
            let paths = state.vms.values().flat_map(|vm| vm.all_disks()).map(|it| &it.path);
            request.vm_devices = paths
                .filter(|it| it.starts_with("/dev"))
                .map(|it| it.display().to_string())
                .collect();
            Vec::from_iter(state.compute_nodes().cloned())
        };
        let limit =
            Duration::from_millis(controller.timing.lease_ms * 4).max(Duration::from_secs(12));
        let ask = async |node: &Node| {
            let reply = agent(controller, node)?.examine_luns(within(limit, request.clone())).await;
            Ok::<_, Error>(reply?.into_inner().luns)
        };
        let replies = join_all(nodes.iter().map(ask)).await;
        let replies = replies.into_iter().map(|it| it.map_err(|error| why(&error).to_owned()));
        Self(nodes.into_iter().map(|it| it.name).zip(replies).collect())
    }

    pub fn wwids(&self) -> BTreeSet<&str> {
        self.0.iter().flat_map(|(_, it)| it).flatten().map(|it| it.wwid.as_str()).collect()
    }

    /// The nodes that could not examine their LUNs, each with the reason.
    pub fn problems(&self) -> Vec<String> {
        let failed = self.0.iter().filter_map(|(node, it)| Some((node, it.as_ref().err()?)));
        failed.map(|(node, why)| format!("cannot ask {node}: {why}")).collect()
    }

    /// The nodes that see a LUN, with what they have found.
    pub fn of(&self, wwid: &str) -> Vec<(&str, &v1::ExaminedLun)> {
        let mut all = Vec::new();
        for (node, luns) in &self.0 {
            all.extend(
                luns.iter().flatten().find(|it| it.wwid == wwid).map(|it| (node.as_str(), it)),
            );
        }
        all
    }

    /// Returns why a LUN cannot become a storage, even if it is erased.
    pub fn judge(&self, wwid: &str) -> Result<Usable, String> {
        if let Some(problem) = self.problems().into_iter().next() {
            return Err(problem);
        }
        let found = self.of(wwid);
        let Some((_, first)) = found.first() else {
            return Err("no node sees it; `bell storage luns` lists what they see".into());
        };
        if let Some((node, lun)) = found.iter().find(|(_, it)| !it.problem.is_empty()) {
            return Err(format!("on {node}, {}", lun.problem));
        }
        let mut blind = Vec::from_iter(self.0.iter().map(|(node, _)| node.as_str()));
        blind.retain(|node| found.iter().all(|(seeing, _)| seeing != node));
        if !blind.is_empty() {
            return Err(format!(
                "it is not visible on {}; check the SAN login there, and the array's mapping",
                blind.join(", ")
            ));
        }
        if found
            .iter()
            .any(|(_, it)| (&it.own_uuid, &it.signatures) != (&first.own_uuid, &first.signatures))
        {
            return Err(
                "the nodes read different data from it; check that nothing writes to it".into()
            );
        }
        let contents = if !first.own_uuid.is_empty() {
            Contents::Own(first.own_uuid.clone())
        } else if first.signatures.is_empty() {
            Contents::Blank
        } else {
            Contents::Data(first.signatures.join(", "))
        };
        let uses_multipath = found.iter().all(|(_, it)| it.is_multipath);
        Ok(Usable { contents, uses_multipath, epoch: first.epoch })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(other: Result<Vec<v1::ExaminedLun>, String>) -> Result<Usable, String> {
        Findings(vec![("n1".into(), Ok(vec![blank()])), ("n2".into(), other)]).judge("3a")
    }

    fn blank() -> v1::ExaminedLun {
        v1::ExaminedLun { wwid: "3a".into(), is_multipath: true, ..Default::default() }
    }

    #[test]
    fn a_lun_is_usable_only_if_every_node_finds_the_same() {
        let single_path = v1::ExaminedLun { is_multipath: false, ..blank() };
        let usable = Usable { contents: Contents::Blank, uses_multipath: false, epoch: 0 };
        assert_eq!(judge(Ok(vec![single_path])), Ok(usable));
        for (other, why) in [
            (Err("it is not online".into()), "cannot ask n2"),
            (Ok(vec![]), "not visible on n2"),
            (
                Ok(vec![v1::ExaminedLun { problem: "it is busy".into(), ..blank() }]),
                "on n2, it is busy",
            ),
            (
                Ok(vec![v1::ExaminedLun { signatures: vec!["gpt".into()], ..blank() }]),
                "different data",
            ),
        ] {
            assert!(judge(other).unwrap_err().contains(why), "{why}");
        }
    }
}
