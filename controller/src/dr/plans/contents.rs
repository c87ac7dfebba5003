//! Validates a recovery plan, and finds its VMs.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use bellwether_core::State;
use bellwether_core::backup::CLOCK_LEAD_MS_MAX;
use bellwether_core::dr::{Plan, Replication, ReplicationId, Role};
use bellwether_core::storage::catalog::check_name;
use bellwether_core::version::BY_ID;
use bellwether_proto::v1;
use bellwether_types::VmId;
use bellwether_types::network::Cidr;
use bellwether_types::text::excerpt;
use prost::Message;

use super::gate::Gate;
use crate::backup::schedule;
use crate::base::commit::refusal;
use crate::base::error::{Error, in_field};

const TIERS_MAX: usize = 20;
const VMS_MAX: usize = 500;
const NETWORKS_MAX: usize = 256;

/// A plan with its names resolved to the current VMs.
#[derive(Default, Debug)]
pub struct Resolved {
    pub tiers: Vec<Tier>,
    /// The plan's VMs, in the order in which the plan lists them.
    pub members: Vec<Member>,
    pub replications: BTreeMap<ReplicationId, Replication>,
    /// The entries that match no replicated VM, each with its tier and the reason. A run skips them.
    pub missing: Vec<(String, usize, Error)>,
    /// VMs of the plan's consistency groups that the plan does not list, each with its group. These VMs are also in
    /// `members`.
    pub unlisted: Vec<(String, String)>,
}

#[derive(Debug)]
pub struct Tier {
    /// The tier's name. It is empty when a single replication is tested without a plan.
    pub name: String,
    pub gate: Gate,
}

#[derive(Debug)]
pub struct Member {
    pub id: VmId,
    pub name: String,
    pub replication: ReplicationId,
    /// An index into the tiers.
    pub tier: usize,
}

impl Resolved {
    /// Builds a plan with a single tier, which has all VMs of one replication.
    pub fn single(replication: Replication, gate: Gate) -> Self {
        let replication = replication.without_joining();
        let members = replication.vms.iter().map(|(id, vm)| Member {
            id: *id,
            name: vm.name.clone(),
            replication: replication.id.clone(),
            tier: 0,
        });
        let (members, tiers) = (members.collect(), vec![Tier { name: String::new(), gate }]);
        let replications = [(replication.id.clone(), replication)].into();
        Self { tiers, members, replications, ..Self::default() }
    }

    /// If the plan lists only some VMs of a consistency group, adds the others, because a group changes site as a
    /// whole. An added VM starts in the last tier that has a VM of its group.
    fn add_unlisted(&mut self) {
        for group in self.replications.values() {
            let listed = self.members.iter().filter(|it| it.replication == group.id);
            let tier = listed.map(|it| it.tier).max().unwrap_or(0);
            for (id, vm) in &group.vms {
                if self.members.iter().all(|it| it.id != *id) {
                    let (name, replication) = (vm.name.clone(), group.id.clone());
                    self.unlisted.push((name.clone(), group.name.clone()));
                    self.members.push(Member { id: *id, name, replication, tier });
                }
            }
        }
    }
}

pub fn find<'a>(state: &'a State, name: &str) -> Result<&'a Plan, Error> {
    state.dr.plans.get(name).ok_or_else(|| {
        let name = excerpt(name);
        Error::not_found(format!("there is no recovery plan `{name}`; see `bell dr plan list`"))
    })
}

pub fn decode(stored: &Plan) -> Result<v1::RecoveryPlan, Error> {
    v1::RecoveryPlan::decode(stored.definition.as_slice()).map_err(|error| {
        Error::refused(format!("cannot read a recovery plan: {error}; set it again"))
    })
}

/// Decodes a plan, and updates its VM names to the current ones. If no name identifies a VM any more, its ID is shown
/// instead.
pub fn current(state: &State, stored: &Plan) -> Result<v1::RecoveryPlan, Error> {
    let mut plan = decode(stored)?;
    for typed in plan.tiers.iter_mut().flat_map(|tier| &mut tier.vms) {
        if let Some(id) = stored.vms.get(typed.as_str()) {
            *typed = label(state, typed, *id);
        }
    }
    let renamed = |(typed, address): (String, String)| match stored.vms.get(&typed) {
        Some(id) => {
            (state.replicated_name(*id).map_or_else(|| id.to_string(), str::to_owned), address)
        }
        None => (typed, address),
    };
    plan.addresses = plan.addresses.into_iter().map(renamed).collect();
    Ok(plan)
}

fn label(state: &State, typed: &str, id: VmId) -> String {
    let meant = |name: &str| state.find_replicated_vm(name).ok().map(|(_, id)| id);
    let Some((replication, name)) = state.replication_of(id).zip(state.replicated_name(id)) else {
        return if meant(typed).is_none() { typed.to_owned() } else { id.to_string() };
    };
    let names = [
        typed.to_owned(),
        name.to_owned(),
        format!("{}/{name}", state.site_name(replication.peer)),
    ];
    names.into_iter().find(|name| meant(name) == Some(id)).unwrap_or_else(|| id.to_string())
}

/// Keys the plan's addresses by VM ID instead of by name, because an older point may have an earlier name of the VM.
pub fn address_by_id(state: &State, plan: &mut v1::RecoveryPlan, members: &[Member]) {
    if state.version < BY_ID {
        return;
    }
    let by_name = std::mem::take(&mut plan.addresses);
    let address = |it: &Member| Some((it.id.to_string(), by_name.get(&it.name)?.clone()));
    plan.addresses = members.iter().filter_map(address).collect();
}

pub fn next_drill_ms(stored: &Plan) -> Option<u64> {
    let plan = decode(stored).ok()?;
    schedule::next(&plan.drill_schedule, &plan.time_zone, stored.drilled_at)
}

/// Whether a drill is due. A last drill that is dated in the future would otherwise put off all others until then.
pub fn is_drill_due(stored: &Plan, now_ms: u64) -> bool {
    let is_misdated = stored.drilled_at.saturating_sub(now_ms) > CLOCK_LEAD_MS_MAX;
    next_drill_ms(stored).is_some_and(|at_ms| at_ms <= now_ms || is_misdated)
}

/// The plan as it is stored. A tier without a name is named after its position.
pub fn normalized(mut plan: v1::RecoveryPlan) -> v1::RecoveryPlan {
    for (index, tier) in plan.tiers.iter_mut().enumerate().filter(|(_, it)| it.name.is_empty()) {
        tier.name = (index + 1).to_string();
    }
    v1::RecoveryPlan { next_drill_ms: 0, ..plan }
}

pub fn check_schedule(plan: &v1::RecoveryPlan, now_ms: u64) -> Result<(), Error> {
    let zone = schedule::time_zone(&plan.time_zone).map_err(in_field("time_zone"))?;
    match plan.drill_schedule.as_str() {
        "" => Ok(()),
        drills => schedule::check(drills, &zone, now_ms).map_err(in_field("drill_schedule")),
    }
}

/// Validates everything in a new plan except its schedule.
pub fn check(state: &State, plan: &v1::RecoveryPlan) -> Result<(), Error> {
    let resolved = resolve(state, plan)?;
    if let Some((_, tier, error)) = resolved.missing.first() {
        return Err(in_vms_of(*tier, error.clone()));
    }
    if let Some((vm, group)) = resolved.unlisted.first() {
        let text = format!(
            "the plan has only a part of consistency group {group}; add VM {vm} to one of its tiers"
        );
        // The unlisted VMs are the last members.
        let tier = resolved.members[resolved.members.len() - resolved.unlisted.len()].tier;
        return Err(in_vms_of(tier, Error::invalid(text)));
    }
    check_networks(state, plan).map_err(in_field("networks"))?;
    check_addresses(state, plan, &resolved.members).map_err(in_field("addresses"))
}

fn in_vms_of(tier: usize, error: Error) -> Error {
    error.with_field("vms").in_item("tiers", tier)
}

fn check_networks(state: &State, plan: &v1::RecoveryPlan) -> Result<(), Error> {
    for (theirs, ours) in &plan.networks {
        check_name("network", theirs).map_err(refusal)?;
        check_name("network", ours).map_err(refusal)?;
        state.network(ours).map_err(refusal)?;
    }
    Ok(())
}

/// Resolves the VM names of a plan. A name that no longer resolves, because its VM was changed or removed since the
/// plan was set, is listed in `missing`. The other VMs are still resolved.
pub fn resolve(state: &State, plan: &v1::RecoveryPlan) -> Result<Resolved, Error> {
    check_name("recovery plan", &plan.name).map_err(refusal).map_err(in_field("name"))?;
    check_size(plan)?;
    let mut resolved = Resolved::default();
    for (index, tier) in plan.tiers.iter().enumerate() {
        let parsed = parse_tier(tier, &resolved.tiers);
        resolved.tiers.push(parsed.map_err(|error| error.in_item("tiers", index))?);
        for given in &tier.vms {
            let (replication, id) = match find_vm(state, given) {
                Ok(found) => found,
                Err(error) => {
                    resolved.missing.push((given.clone(), index, error));
                    continue;
                }
            };
            let name = state.replicated_name(id).unwrap_or(given).to_owned();
            if resolved.members.iter().any(|it| it.id == id) {
                let text = format!("VM {name} is in the plan twice; list it in one tier");
                return Err(in_vms_of(index, Error::invalid(text)));
            }
            let key = replication.id.clone();
            resolved
                .replications
                .entry(key.clone())
                .or_insert_with(|| replication.clone().without_joining());
            resolved.members.push(Member { id, name, replication: key, tier: index });
        }
    }
    resolved.add_unlisted();
    Ok(resolved)
}

fn parse_tier(tier: &v1::RecoveryTier, earlier: &[Tier]) -> Result<Tier, Error> {
    let name = &tier.name;
    check_name("tier", name).map_err(refusal).map_err(in_field("name"))?;
    if earlier.iter().any(|it| it.name == *name) {
        let text = format!("two tiers are named {name}; rename one");
        return Err(Error::invalid(text).with_field("name"));
    }
    if tier.vms.is_empty() {
        let text = format!("tier {name} has no VMs; add some, or remove it");
        return Err(Error::invalid(text).with_field("vms"));
    }
    Ok(Tier { name: name.clone(), gate: Gate::parse(&tier.gate, tier.gate_timeout_s)? })
}

fn invalid<T>(text: String) -> Result<T, Error> {
    Err(Error::invalid(text))
}

fn check_size(plan: &v1::RecoveryPlan) -> Result<(), Error> {
    if plan.tiers.is_empty() {
        return invalid("the plan has no tiers; give at least one, with its VMs".into());
    }
    let vms: usize = plan.tiers.iter().map(|tier| tier.vms.len()).sum();
    let counts = [
        ("tiers", plan.tiers.len(), TIERS_MAX),
        ("VMs", vms, VMS_MAX),
        ("network mappings", plan.networks.len(), NETWORKS_MAX),
    ];
    match counts.into_iter().find(|(_, count, limit)| count > limit) {
        Some((what, count, limit)) => {
            invalid(format!("the plan has {count} {what}, but the limit is {limit}; split it"))
        }
        None => Ok(()),
    }
}

/// Finds a replicated VM that a failover would take over, and its replication.
fn find_vm<'a>(state: &'a State, given: &str) -> Result<(&'a Replication, VmId), Error> {
    let (replication, id) = state.find_replicated_vm(given).map_err(refusal)?;
    // It is about to be missing, and a run must not depend on how far the removal has come.
    if matches!(replication.role, Role::Removing { .. }) {
        let text = format!(
            "the replication of VM `{}` has ended; remove it from the plan",
            excerpt(given)
        );
        return Err(Error::refused(text));
    }
    if replication.joining.contains(&id) {
        let text =
            format!("the first copy of VM `{}` is not complete; wait for that", excerpt(given));
        return Err(Error::refused(text));
    }
    Ok((replication, id))
}

fn check_addresses(
    state: &State,
    plan: &v1::RecoveryPlan,
    members: &[Member],
) -> Result<(), Error> {
    let mut users = BTreeMap::new();
    for (vm, text) in &plan.addresses {
        if members.iter().filter(|it| it.name == *vm).count() != 1 {
            return invalid(format!(
                "`{}` has an address, but is not the name of exactly one VM of the plan; give the name without \
                 its site",
                excerpt(vm)
            ));
        }
        let address = text.parse::<Cidr>().map(Cidr::address);
        let address = address.map_err(|why| Error::invalid(format!("VM {vm}: {why}")))?;
        if let IpAddr::V4(address) = address
            && let Some(network) = reserving(state, address)
        {
            return invalid(format!(
                "VM {vm}: {address} is not in the range for VMs of network {network}; see `bell network show \
                 {network}`"
            ));
        }
        if let Some(other) = users.insert(address, vm) {
            return invalid(format!("VMs {other} and {vm} both have {address}; change one"));
        }
    }
    Ok(())
}

/// Returns the network in which this address is reserved and so unavailable to VMs, if there is one. An address outside
/// all subnets gives `None`, because it may be meant for a `bridge` network.
fn reserving(state: &State, address: Ipv4Addr) -> Option<&String> {
    state.catalog.networks.iter().find_map(|(name, network)| {
        let overlay = network.overlay.as_ref()?;
        let (base, top) = overlay.subnet.ipv4_bounds()?;
        let is_for_vms = (overlay.first..=overlay.last).contains(&address);
        if (base..=top).contains(&address) && !is_for_vms { Some(name) } else { None }
    })
}

#[cfg(test)]
mod tests {
    use bellwether_core::command::Change;
    use bellwether_core::dr::DrChange;
    use bellwether_core::storage::catalog::CatalogChange;
    use bellwether_core::{Command, Outcome};

    use super::super::fixtures::{add_network, add_replica, id};
    use super::*;

    fn state() -> State {
        let mut state = State::default();
        add_replica(&mut state, "shop", &[(1, "db"), (2, "app")]);
        add_replica(&mut state, "web", &[(3, "web")]);
        add_network(&mut state, "lan", "10.1.0.0/24");
        state
    }

    fn plan(tiers: &[&str]) -> v1::RecoveryPlan {
        let tier = |vms: &&str| v1::RecoveryTier {
            vms: vms.split_whitespace().map(String::from).collect(),
            ..Default::default()
        };
        let tiers = tiers.iter().map(tier).collect();
        normalized(v1::RecoveryPlan { name: "all".into(), tiers, ..Default::default() })
    }

    fn assert_refused(state: &State, plan: &v1::RecoveryPlan, expected: &str) {
        let error = check(state, plan).unwrap_err();
        assert!(error.message().contains(expected), "{error}");
    }

    #[test]
    fn a_group_may_span_tiers_and_is_recovered_once() {
        let resolved = resolve(&state(), &plan(&["db", "app web"])).unwrap();
        let members = Vec::from_iter(resolved.members.iter().map(|it| (it.id, it.tier)));
        assert_eq!(members, [(id(1), 0), (id(2), 1), (id(3), 1)]);
        assert_eq!((resolved.replications.len(), resolved.tiers[1].name.as_str()), (2, "2"));
    }

    #[test]
    fn a_replica_that_is_being_removed_holds_up_no_tier() {
        let mut state = state();
        state.dr.replications.get_mut("web").unwrap().role = Role::Removing { keeps_vms: false };
        let resolved = resolve(&state, &plan(&["web", "db app"])).unwrap();
        assert_eq!(Vec::from_iter(resolved.members.iter().map(|it| it.id)), [id(1), id(2)]);
        assert_eq!(resolved.missing[0].0, "web");
    }

    #[test]
    fn invalid_tiers_are_reported() {
        let mut state = state();
        assert_refused(&state, &plan(&[]), "no tiers");
        assert_refused(&state, &plan(&["web", ""]), "tier 2 has no VMs");
        assert_refused(&state, &plan(&["wbe"]), "no replicated VM `wbe`");
        assert_refused(&state, &plan(&["elsewhere/web"]), "no replicated VM");
        assert_refused(&state, &plan(&["web", &id(3).to_string()]), "web is in the plan twice");
        assert_refused(&state, &plan(&["db"]), "add VM app");
        assert_refused(&state, &plan(&["web"; 21]), "21 tiers");
        assert_refused(&state, &plan(&[&"web ".repeat(501)]), "501 VMs");
        add_replica(&mut state, "other", &[(4, "web")]);
        assert_refused(&state, &plan(&["web"]), "SITE/NAME");
    }

    #[test]
    fn an_error_names_its_tier_and_its_field() {
        let field = |plan: v1::RecoveryPlan| check(&state(), &plan).unwrap_err().field().unwrap();
        assert_eq!(field(plan(&["web", ""])), "tiers.1.vms");
        assert_eq!(field(plan(&["web", "wbe"])), "tiers.1.vms");
        assert_eq!(field(plan(&["web", "web"])), "tiers.1.vms");
        assert_eq!(field(plan(&["db", "web"])), "tiers.0.vms");
        let mut twins = plan(&["web", "db app"]);
        twins.tiers[1].name = "1".into();
        assert_eq!(field(twins), "tiers.1.name");
    }

    #[test]
    fn addresses_and_networks_must_be_usable_at_this_site() {
        let (state, mut plan) = (state(), plan(&["db app"]));
        plan.networks.insert("prod".into(), "lan".into());
        plan.addresses.insert("db".into(), "10.1.0.5".into());
        check(&state, &plan).unwrap();
        for (vm, address, expected) in [
            ("web", "10.1.0.6", "exactly one VM"),
            ("app", "10.1.0", "not an IP address"),
            ("app", "10.1.0.1", "not in the range"),
            ("app", "10.1.0.5/24", "both have"),
        ] {
            let mut plan = plan.clone();
            plan.addresses.insert(vm.into(), address.into());
            assert_refused(&state, &plan, expected);
        }
        plan.networks.insert("prod".into(), "wan".into());
        assert_refused(&state, &plan, "no network `wan`");
    }

    fn set(state: &mut State, plan: &v1::RecoveryPlan) {
        let set = DrChange::SetPlan { name: "all".into(), definition: plan.encode_to_vec() };
        assert_eq!(state.apply(Command { at: 1, change: Change::Dr(set) }), Outcome::Done);
    }

    #[test]
    fn a_plan_follows_its_vms_when_they_exchange_their_names() {
        for version in [BY_ID - 1, BY_ID] {
            let (mut state, mut plan) = (State { version, ..state() }, plan(&["db app", "web"]));
            plan.addresses.insert("db".into(), "10.1.0.5".into());
            set(&mut state, &plan);
            let change = Change::RaiseVersion { to: BY_ID, supported_by: <_>::default() };
            state.apply(Command { at: 2, change });
            add_replica(&mut state, "shop", &[(1, "web"), (2, "app")]);
            add_replica(&mut state, "web", &[(3, "db")]);

            let mut now = current(&state, &state.dr.plans["all"]).unwrap();
            assert_eq!([now.tiers[0].vms.join(" "), now.tiers[1].vms.join(" ")], ["web app", "db"]);
            let members = resolve(&state, &now).unwrap().members;
            assert_eq!(Vec::from_iter(members.iter().map(|it| it.id)), [1, 2, 3].map(id));
            address_by_id(&state, &mut now, &members);
            assert_eq!(now.addresses, [(id(1).to_string(), "10.1.0.5".into())].into());
        }
    }

    #[test]
    fn a_plan_run_skips_a_removed_vm_and_includes_a_new_group_member() {
        let mut state = State { version: BY_ID, ..state() };
        set(&mut state, &plan(&["web", "db", "app"]));
        add_replica(&mut state, "web", &[(4, "web")]);
        add_replica(&mut state, "shop", &[(1, "db"), (2, "app"), (5, "new")]);
        let resolved = resolve(&state, &current(&state, &state.dr.plans["all"]).unwrap()).unwrap();
        let members = Vec::from_iter(resolved.members.iter().map(|it| (it.id, it.tier)));
        assert_eq!(members, [(id(1), 1), (id(2), 2), (id(5), 2)]);
        assert_eq!(resolved.missing[0].0, id(3).to_string());
    }

    #[test]
    fn a_network_of_a_plan_cannot_be_deleted() {
        let (mut state, mut plan) = (State { version: BY_ID, ..state() }, plan(&["web"]));
        plan.networks.insert("prod".into(), "lan".into());
        set(&mut state, &plan);
        let change = Change::Catalog(CatalogChange::DeleteNetwork { name: "lan".into() });
        let outcome = state.apply(Command { at: 2, change });
        assert!(
            matches!(&outcome, Outcome::Rejected(it) if it.text.contains("plan all")),
            "{outcome:?}"
        );
    }

    #[test]
    fn the_next_drill_is_scheduled_from_the_time_of_the_last_drill() {
        let stored = |drills: &str| {
            let plan = v1::RecoveryPlan { drill_schedule: drills.into(), ..Default::default() };
            Plan { definition: plan.encode_to_vec(), drilled_at: 3_600_500, vms: BTreeMap::new() }
        };
        assert_eq!(next_drill_ms(&stored("@hourly")), Some(7_200_000));
        assert_eq!(next_drill_ms(&stored("")), None);
        let due = |drills| [0, 3_600_000, 7_200_000].map(|now| is_drill_due(&stored(drills), now));
        assert_eq!((due("@hourly"), due("")), ([true, false, true], [false; 3]));
    }
}
