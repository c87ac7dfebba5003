//! Folds the overview's items under the incidents that cause them, and sums the cluster's health up.

use bellwether_core::State;
use bellwether_proto::v1;

use crate::base::controller::Controller;
use crate::scope::Scope;

/// An incident in which VMs were lost stays in the overview for this long after its end, so that a short one is seen.
const ENDED_SHOWN_MS: u64 = 15 * 60_000;

pub fn current(controller: &Controller, scope: &Scope) -> Vec<v1::Incident> {
    let now_ms = controller.clock.now_ms();
    crate::incidents::list(controller, scope, |it| match it.ended_at {
        None => true,
        Some(at) => now_ms.abs_diff(at) < ENDED_SHOWN_MS && !it.vms.is_empty(),
    })
}

/// The ID of a host's open incident, or 0.
pub fn of_host(state: &State, name: &str) -> u64 {
    state.incidents.of_host(state, name).map_or(0, |it| it.id)
}

/// Sets `health` and `headline`. An item of an incident that the caller cannot see stands by itself.
pub fn sum_up(overview: &mut v1::Overview) {
    let open = Vec::from_iter(overview.incidents.iter().filter(|it| it.ended_ms == 0));
    for item in &mut overview.attention {
        if !open.iter().any(|it| it.id == item.incident) {
            item.incident = 0;
        }
    }
    let others = overview.attention.iter().filter(|it| it.incident == 0 && it.level != "info");
    let others = Vec::from_iter(others);
    let mut levels = open.iter().map(|it| &it.level).chain(others.iter().map(|it| &it.level));
    overview.health = if open.is_empty() && others.is_empty() {
        "ok"
    } else if levels.any(|level| level == "error") {
        "error"
    } else {
        "warn"
    }
    .into();
    overview.headline = match (&open[..], others.len()) {
        ([], 0) => "Healthy".into(),
        ([], 1) => "1 thing needs your attention".into(),
        ([], count) => format!("{count} things need your attention"),
        ([incident], _) => incident.title.clone(),
        _ => format!("{} incidents are open", open.len()),
    };
}

/// Keeps the first `max` items. The consequences of incidents displace the other items only up to half of that.
pub fn shorten(items: &mut Vec<v1::Attention>, max: usize) {
    let others = items.iter().filter(|it| it.incident == 0).count();
    let consequences_max = max.saturating_sub(others).max(max / 2);
    let mut consequences = 0;
    items.retain(|item| {
        if item.incident == 0 {
            return true;
        }
        consequences += 1;
        consequences <= consequences_max
    });
    items.truncate(max);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_consequences_of_a_large_incident_hide_no_other_problem() {
        let item = |incident| v1::Attention { incident, ..Default::default() };
        let mut items = vec![item(7); 500];
        items.push(item(0));
        shorten(&mut items, 100);
        assert_eq!((items.len(), items[99].incident), (100, 0));
    }

    #[test]
    fn only_what_no_visible_incident_explains_counts_as_a_problem() {
        let item = |level: &str, incident| v1::Attention {
            level: level.into(),
            incident,
            ..Default::default()
        };
        let summed = |incidents, attention| {
            let mut overview = v1::Overview { incidents, attention, ..Default::default() };
            sum_up(&mut overview);
            format!("{}: {}", overview.health, overview.headline)
        };
        let (level, title) = ("warn".into(), "n2 is down".into());
        let incident = v1::Incident { id: 7, level, title, ..Default::default() };
        assert_eq!(summed(vec![], vec![item("info", 0)]), "ok: Healthy");
        assert_eq!(summed(vec![incident.clone()], vec![item("error", 7)]), "warn: n2 is down");
        assert_eq!(summed(vec![incident], vec![item("error", 0)]), "error: n2 is down");
        assert_eq!(summed(vec![], vec![item("warn", 7)]), "warn: 1 thing needs your attention");
    }
}
