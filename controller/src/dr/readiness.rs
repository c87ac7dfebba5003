//! Whether the VMs of a replication would start at the site that has the replica. The replica site runs the test
//! ([`incoming::rehearse`]), and the owner gets the result with each `Sync`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::State;
use bellwether_core::dr::{Replication, Role};
use bellwether_core::readiness::Status as Readiness;
use bellwether_core::version::{SITE_SAFEGUARDS, THIRD_REVISION, TRUNKS};
use bellwether_core::vm::hardware::named_settings;
use bellwether_proto::v1;
use bellwether_types::vm::Revision;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::{incoming, link};
use crate::base::controller::Controller;
use crate::dr::incoming::Incoming;
use crate::dr::outgoing::Outgoing;

/// How long a request waits for tests that are under way.
const TEST_WAIT_MAX: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns a replication's readiness at either site, without waiting.
pub fn failover_readiness(
    controller: &Arc<Controller>,
    state: &State,
    replication: &Replication,
) -> Readiness {
    let (name, site) = (&replication.name, state.site_name(replication.peer));
    if let Some(why) = state.why_forgotten(replication) {
        return Readiness::NotReady(why);
    }
    if let Some(known) = from_state(replication) {
        // The other site's objection may be why the RPO is missed.
        if replication.role == Role::Owner
            && known == misses_rpo(name)
            && let Some(Readiness::NotReady(why)) =
                controller.part::<Outgoing>().readiness(replication)
        {
            return Readiness::NotReady(format!("{}; site {site}: {why}", known.detail()));
        }
        return known;
    }
    if replication.role == Role::Replica {
        let tested = controller.part::<Incoming>().readiness(replication);
        let age_ms = || incoming::status(controller, &replication.id).age_ms;
        return match tested {
            Readiness::Ready(_) => match age_ms() {
                None => incoming::untested(),
                Some(age_ms) if age_ms > replication.settings.rpo_ms => misses_rpo(name),
                Some(_) => Readiness::Ready("at this site".into()),
            },
            other => other,
        };
    }
    if !link::contact(controller, replication.peer).reachable {
        return Readiness::Unknown(format!("site {site} is unreachable"));
    }
    match controller.part::<Outgoing>().readiness(replication) {
        Some(Readiness::Ready(_)) => Readiness::Ready(format!("at {site}")),
        Some(Readiness::NotReady(why)) => Readiness::NotReady(format!("site {site}: {why}")),
        Some(other) => Readiness::Unknown(format!("site {site}: {}", other.detail())),
        None => incoming::untested(),
    }
}

/// The readiness, if the state alone determines it without a test.
fn from_state(replication: &Replication) -> Option<Readiness> {
    let name = &replication.name;
    Some(match replication.role {
        Role::Disabling | Role::Removing { .. } => {
            Readiness::Off("its replication is being disabled".into())
        }
        Role::Surrendered { .. } | Role::Leaving { .. } | Role::Arriving { .. } => {
            Readiness::Unknown("it is moving between the sites".into())
        }
        _ if replication.is_paused => Readiness::NotReady(format!(
            "its replication is paused, so a failover would lose what was written since; run `bell replication resume {name}` at the owner"
        )),
        _ if (replication.owns() && !replication.is_announced)
            || !replication.joining.is_empty() =>
        {
            Readiness::NotReady(format!("the first copy of {name} is not complete"))
        }
        _ if replication.is_rpo_missed => misses_rpo(name),
        _ => return None,
    })
}

/// Whether the replica's site is known to have a backup policy for each VM that has one at this site, the owner.
pub(super) fn has_policies_at_peer(controller: &Controller, own: &Replication) -> bool {
    let reported = controller.part::<Outgoing>().readiness(own);
    confirms_policies(own, reported.as_ref(), link::cluster_version(controller, own.peer))
}

/// A site that lacks a required backup policy reports the replica as not ready, if its cluster version tests that.
fn confirms_policies(
    own: &Replication,
    reported: Option<&Readiness>,
    peer_version: Option<u32>,
) -> bool {
    peer_version.is_some_and(|version| version >= SITE_SAFEGUARDS)
        && !own.settings.are_backups_optional
        && matches!(reported, Some(Readiness::Ready(_)))
}

fn misses_rpo(name: &str) -> Readiness {
    Readiness::NotReady(format!("a failover of {name} would lose more than its RPO"))
}

/// Fetches the readiness results from the other sites now, and waits briefly for any result that is still unknown.
pub async fn refresh_readiness(controller: &Arc<Controller>) {
    let sites = |is_wanted: fn(&Readiness) -> bool| {
        let state = controller.state();
        let replications = state.dr.replications.values();
        let wanted =
            replications.filter(|it| is_wanted(&failover_readiness(controller, &state, it)));
        let mut sites = BTreeSet::from_iter(wanted.map(|it| it.peer));
        sites.retain(|site| link::contact(controller, *site).reachable);
        sites
    };
    let refresh = async {
        let mut asked = sites(|_| true);
        loop {
            join_all(Vec::from_iter(asked.iter().map(|site| link::probe(controller, *site)))).await;
            asked = sites(|it| matches!(it, Readiness::Unknown(_)));
            if asked.is_empty() {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let _stays_unknown = timeout(TEST_WAIT_MAX, refresh).await;
}

pub(super) fn to_wire(readiness: &Readiness) -> v1::FailoverCheck {
    let ready = match readiness {
        Readiness::Ready(_) => Some(true),
        Readiness::NotReady(_) => Some(false),
        Readiness::Off(_) | Readiness::Unknown(_) => None,
    };
    v1::FailoverCheck { ready, problem: readiness.detail().into(), ..<_>::default() }
}

/// Describes a setting of the replicated VMs that a site of release 0.2 would drop.
pub(super) fn lost_at_release_0_2(state: &State, replication: &Replication) -> Option<String> {
    for id in replication.vms.keys() {
        if let Some(vm) = state.vms.get(id)
            && let Some(feature) = vm.spec.revised_feature()
        {
            return Some(format!(
                "VM {} has {feature}, which the other site's release would drop; upgrade that site",
                vm.spec.name
            ));
        }
    }
    None
}

/// The name of a replicated VM that has machine revision 3 or later.
fn vm_of_third_revision<'a>(state: &'a State, replication: &Replication) -> Option<&'a str> {
    let mut vms = replication.vms.keys().filter_map(|id| state.vms.get(id));
    let vm = vms.find(|vm| vm.spec.ext.revision >= Revision::Third)?;
    Some(vm.spec.name.as_str())
}

/// Describes a named setting or a trunk of the replicated VMs that a site with this cluster version refuses.
fn refused_setting(state: &State, replication: &Replication, version: u32) -> Option<String> {
    for vm in replication.vms.keys().filter_map(|id| state.vms.get(id)) {
        if version < TRUNKS && vm.spec.has_trunk() {
            return Some(format!(
                "its release refuses the trunk, which a NIC of VM {} has; upgrade that site, or remove the trunk",
                vm.spec.name
            ));
        }
        let mut settings = named_settings(&vm.changes);
        settings.extend(vm.spec.ext.settings.clone());
        if let Some(setting) = settings.newest().filter(|it| it.version > version) {
            return Some(format!(
                "its release refuses the {}, which VM {} has; upgrade that site, or reset the setting",
                setting.label, vm.spec.name
            ));
        }
    }
    None
}

/// Reads the readiness from the other site's report on a replication, if there is such a report.
pub(super) fn from_wire(
    state: &State,
    own: &Replication,
    view: Option<&v1::ReplicationView>,
) -> Readiness {
    let Some(view) = view else {
        return Readiness::NotReady(
            "it has no replica; disable the replication, and enable it again".into(),
        );
    };
    // Such a site refuses each new point, but still reports on the last one that it accepted.
    if view.failover.as_ref().is_none_or(|check| check.cluster_version < THIRD_REVISION)
        && let Some(name) = vm_of_third_revision(state, own)
    {
        return Readiness::NotReady(format!(
            "its release refuses machine revision 3, which VM {name} has; upgrade that site, or give the VM revision 2"
        ));
    }
    let version = view.failover.as_ref().map_or(0, |check| check.cluster_version);
    if let Some(problem) = refused_setting(state, own, version) {
        return Readiness::NotReady(problem);
    }
    let Some(check) = &view.failover else {
        return match lost_at_release_0_2(state, own) {
            Some(lost) => Readiness::NotReady(lost),
            None => Readiness::Unknown("its release does not test replicas; upgrade it".into()),
        };
    };
    let problem = link::excerpt(&check.problem);
    match check.ready {
        Some(true) => Readiness::Ready(String::new()),
        Some(false) => Readiness::NotReady(problem),
        None => Readiness::Unknown(problem),
    }
}

#[cfg(test)]
mod tests {
    use bellwether_core::HardwareChange;
    use bellwether_types::vm::settings::Assignment;
    use bellwether_types::vm::settings::table::SMBIOS_UUID;
    use bellwether_types::{ClusterId, VmId};

    use super::*;
    use crate::dr::plans::fixtures;

    #[test]
    fn a_paused_lagging_or_incomplete_replication_is_not_ready() {
        let state_after = |change: fn(&mut Replication)| {
            let mut replication = Replication::new("id".into(), ClusterId::MIN, true);
            replication.is_announced = true;
            change(&mut replication);
            from_state(&replication).map(|it| it.as_str())
        };
        assert_eq!(state_after(|_| {}), None);
        assert_eq!(state_after(|it| it.is_paused = true), Some("not_ready"));
        assert_eq!(state_after(|it| it.is_rpo_missed = true), Some("not_ready"));
        assert_eq!(state_after(|it| it.is_announced = false), Some("not_ready"));
        assert_eq!(state_after(|it| it.joining = [VmId::MIN].into()), Some("not_ready"));
    }

    #[test]
    fn a_ready_replica_confirms_its_backup_policies_only_if_they_were_tested() {
        let mut own = Replication::new("id".into(), ClusterId::MIN, true);
        let ready = Readiness::Ready(String::new());
        assert!(confirms_policies(&own, Some(&ready), Some(SITE_SAFEGUARDS)));
        assert!(!confirms_policies(&own, Some(&ready), None));
        assert!(!confirms_policies(&own, Some(&incoming::untested()), Some(SITE_SAFEGUARDS)));
        own.settings.are_backups_optional = true;
        assert!(!confirms_policies(&own, Some(&ready), Some(SITE_SAFEGUARDS)));
    }

    #[test]
    fn a_site_that_reports_no_result_is_never_ready() {
        let own = Replication::new("id".into(), ClusterId::MIN, true);
        let from_wire = |view: Option<&_>| from_wire(&State::default(), &own, view);
        assert_eq!(from_wire(None).as_str(), "not_ready");
        assert_eq!(from_wire(Some(&v1::ReplicationView::default())).as_str(), "unknown");
        let refused = Readiness::NotReady("no network".into());
        let view = v1::ReplicationView { failover: Some(to_wire(&refused)), ..<_>::default() };
        assert_eq!(from_wire(Some(&view)), refused);
    }

    #[test]
    fn a_site_that_refuses_the_machine_revision_is_not_ready() {
        let (mut state, mut vm) = (State::default(), fixtures::vm(1, "win"));
        vm.spec.ext.revision = Revision::Third;
        state.vms.insert(vm.id, vm);
        fixtures::add_replica(&mut state, "group", &[(1, "win")]);
        let reported = |cluster_version| {
            let check = v1::FailoverCheck { ready: Some(true), cluster_version, ..<_>::default() };
            let view = v1::ReplicationView { failover: Some(check), ..<_>::default() };
            from_wire(&state, &state.dr.replications["group"], Some(&view))
        };
        assert_eq!(reported(0).as_str(), "not_ready");
        assert!(reported(0).detail().contains("machine revision 3, which VM win has"));
        assert!(reported(THIRD_REVISION).is_ready());
    }

    #[test]
    fn a_site_that_refuses_a_present_or_pending_smbios_uuid_is_not_ready() {
        let uuid = Assignment::named(SMBIOS_UUID.name, SMBIOS_UUID.example).unwrap();
        let mut present = fixtures::vm(1, "win");
        present.spec.ext.settings.insert(uuid.setting, uuid.value.clone());
        let mut pending = fixtures::vm(1, "win");
        pending.changes.push(HardwareChange::Setting(uuid));
        for vm in [present, pending] {
            let mut state = State::default();
            state.vms.insert(vm.id, vm);
            fixtures::add_replica(&mut state, "group", &[(1, "win")]);
            let reported = |cluster_version| {
                let check =
                    v1::FailoverCheck { ready: Some(true), cluster_version, ..<_>::default() };
                let view = v1::ReplicationView { failover: Some(check), ..<_>::default() };
                from_wire(&state, &state.dr.replications["group"], Some(&view))
            };
            // Release 0.3 reports no version.
            for older in [0, 3] {
                assert_eq!(reported(older).as_str(), "not_ready");
                assert!(reported(older).detail().contains("SMBIOS UUID, which VM win has"));
            }
            assert!(reported(SMBIOS_UUID.version).is_ready());
        }
    }

    #[test]
    fn a_site_that_would_drop_a_setting_is_not_ready() {
        let (mut state, mut vm) = (State::default(), fixtures::vm(1, "win"));
        vm.spec.ext.secure_boot = true;
        state.vms.insert(vm.id, vm);
        fixtures::add_replica(&mut state, "group", &[(1, "win")]);
        let reported = |failover| {
            let view = v1::ReplicationView { failover, ..<_>::default() };
            from_wire(&state, &state.dr.replications["group"], Some(&view))
        };
        assert_eq!(reported(None).as_str(), "not_ready");
        assert!(reported(None).detail().contains("VM win has Secure Boot"));
        let ready = Readiness::Ready(String::new());
        assert_eq!(reported(Some(to_wire(&ready))), ready);
    }
}
