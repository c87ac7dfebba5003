//! Recovery plans, the reports of their runs, and test failovers.

use super::limits::{check_count, check_encoded, reason};
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection};
use crate::dr::{Encoded, Plan, REPORTS_MAX, Report, Test};
use crate::state::{Level, State};
use crate::storage::catalog::check_name;
use crate::version;

const PLANS_MAX: usize = 256;
const TESTS_MAX: usize = 256;
/// The most VMs and networks of one test failover.
const TEST_PARTS_MAX: usize = 4_096;

impl State {
    pub(super) fn set_plan(&mut self, at: u64, name: String, definition: Encoded) -> Applied {
        check_name("plan", &name)?;
        check_encoded("recovery plan", &definition)?;
        // Count the schedule of drills (tests of the plan) from now, so that earlier scheduled times do not count as
        // missed.
        let mut plan = Plan { definition, drilled_at: at, vms: <_>::default() };
        if self.version >= version::BY_ID {
            plan = self.bound(plan);
        }
        let done = match self.dr.plans.get(&name) {
            Some(old) if old.definition == plan.definition && old.vms == plan.vms => {
                return Ok(Outcome::Unchanged);
            }
            Some(_) => "changed",
            None => {
                check_count("recovery plans", self.dr.plans.len() + 1, PLANS_MAX)?;
                "created"
            }
        };
        let text = format!("recovery plan {name} was {done}");
        self.dr.plans.insert(name, plan);
        self.done(at, text)
    }

    pub(super) fn delete_plan(&mut self, at: u64, name: &str) -> Applied {
        match self.dr.plans.remove(name) {
            Some(_) => self.done(at, format!("recovery plan {name} was deleted")),
            None => Ok(Outcome::Unchanged),
        }
    }

    pub(super) fn add_report(
        &mut self,
        at: u64,
        new: Report,
        is_drill: bool,
        error: &str,
    ) -> Applied {
        check_name("plan", &new.plan)?;
        check_encoded("report", &new.report)?;
        let what = if is_drill { "drill" } else { "run" };
        let subject = format!("{what} {} of recovery plan {}", new.number, new.plan);
        let event = match (new.has_ended, error) {
            (false, _) => None,
            (true, "") => Some((Level::Info, format!("{subject} has ended"))),
            (true, error) => Some((Level::Error, format!("{subject} failed: {}", reason(error)))),
        };
        match self.dr.reports.iter().position(|old| old.number == new.number) {
            Some(index) => {
                let old = &mut self.dr.reports[index];
                if old.plan != new.plan {
                    let text = format!("another plan has report {}; try again", new.number);
                    return Err(Rejection::conflict(text));
                }
                if old.has_ended || *old == new {
                    return Ok(Outcome::Unchanged);
                }
                *old = new;
            }
            None => {
                if is_drill && let Some(plan) = self.dr.plans.get_mut(&new.plan) {
                    plan.drilled_at = at;
                }
                if self.dr.reports.len() >= REPORTS_MAX {
                    self.dr.reports.pop_front();
                }
                self.dr.reports.push_back(new);
            }
        }
        if let Some((level, text)) = event {
            self.event(at, level, EventSubject::default(), text);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn set_test(&mut self, at: u64, name: String, test: Test) -> Applied {
        check_name("test", &name)?;
        let parts = test.vms.len() + test.networks.len();
        check_count("VMs and networks in one test", parts, TEST_PARTS_MAX)?;
        if let Some(old) = self.dr.tests.get_mut(&name) {
            let outcome = if *old == test { Outcome::Unchanged } else { Outcome::Done };
            *old = test;
            return Ok(outcome);
        }
        check_count("recovery tests", self.dr.tests.len() + 1, TESTS_MAX)?;
        let text = format!("recovery test {name} begins");
        self.dr.tests.insert(name, test);
        self.done(at, text)
    }

    pub(super) fn end_test(&mut self, at: u64, name: &str) -> Applied {
        match self.dr.tests.remove(name) {
            Some(_) => self.done(at, format!("recovery test {name} was removed")),
            None => Ok(Outcome::Unchanged),
        }
    }
}
