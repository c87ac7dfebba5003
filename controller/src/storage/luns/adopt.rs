//! Finds the LUNs that were added, erased or removed after a recovered state was saved. The nodes still know of them.

use bellwether_core::State;
use bellwether_core::storage::lun::{LUNS_MAX, Lun, LunHealth};
use bellwether_proto::v1;
use bellwether_types::NodeId;
use bellwether_types::lun::{EPOCH_MAX, parse_wwid};

use super::Shared;
use crate::base::controller::Controller;
use crate::storage::storages::mount_point;

pub fn newer_luns(controller: &Controller, state: &State) -> Vec<Lun> {
    if state.recovery.term == 0 {
        return Vec::new();
    }
    let reports = controller.part::<Shared>().reports.lock();
    let followed =
        reports.values().flat_map(|(_, it)| &it.luns).filter_map(|it| it.settings.as_ref());
    followed.filter_map(|it| newer(&state.luns, it)).take(LUNS_MAX).collect()
}

fn newer(known: &[Lun], settings: &v1::LunSettings) -> Option<Lun> {
    let lun = Lun {
        wwid: parse_wwid(&settings.wwid)?,
        uuid: uuid::Uuid::try_parse(&settings.uuid).ok()?.to_string(),
        path: mount_point(&settings.path).ok()??,
        network: settings.network.parse().ok(),
        uses_multipath: settings.uses_multipath,
        epoch: settings.epoch.min(EPOCH_MAX),
        server: (settings.server != 0).then_some(NodeId(settings.server)),
        previous: None,
        is_removed: settings.is_removed,
        health: LunHealth::default(),
    };
    // A later server alone is for the planner, which knows whether it still serves.
    let is_newer = known.iter().find(|it| it.wwid == lun.wwid).is_none_or(|it| {
        it.epoch < lun.epoch
            && (&it.uuid, &it.path, it.network, it.is_removed)
                != (&lun.uuid, &lun.path, lun.network, lun.is_removed)
    });
    is_newer.then_some(lun)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unknown_or_replaced_lun_is_adopted() {
        let settings = |uuid: u128, epoch| v1::LunSettings {
            wwid: "36001405000000001".into(),
            uuid: uuid::Uuid::from_u128(uuid).to_string(),
            path: "/mnt/lun".into(),
            epoch,
            ..Default::default()
        };
        let known = [newer(&[], &settings(1, 5)).unwrap()];
        assert_eq!(newer(&known, &settings(1, 9)), None);
        assert_eq!(newer(&known, &settings(2, 4)), None);
        assert_eq!(newer(&known, &settings(2, 9)).unwrap().epoch, 9);
        assert_eq!(newer(&[], &v1::LunSettings { path: "../etc".into(), ..settings(1, 5) }), None);
    }
}
