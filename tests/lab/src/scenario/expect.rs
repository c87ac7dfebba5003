//! The implementation of a scenario's expectations.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bellwether_demo::journal::Journal;
use serde_json::Value as Json;

use super::Runner;
use super::parse::Expectation;
use super::run::OwnVm;
use super::verbs::REVOKE;
use crate::cluster::COMMAND;
use crate::cluster::{self, retry};
use crate::lab::{Lab, STORAGE};
use crate::releases;

/// How long a guest must be quiet to count as silent. It prints a `tick` line every 200 ms, but hosts that share a CPU
/// occasionally stall for a second.
const SILENCE: Duration = Duration::from_secs(8);
/// How many more records of a test guest show that its disk works.
const NEW_RECORDS: u64 = 5;

impl Runner<'_> {
    pub(super) fn await_tick(&mut self, vm: &str, limit: Duration) -> Result<()> {
        let since = self.lab.timeline.now();
        let own = self.vms.get(vm).with_context(|| format!("this scenario has no VM {vm}"))?;
        let ticks = self.lab.watch.wait(&own.id, limit, |vm| vm.last_tick() > Some(since));
        ensure!(ticks, "VM {vm} printed nothing for {} s", limit.as_secs());
        Ok(())
    }

    /// Waits until the VM has no task.
    pub(super) fn settled(&mut self, vm: &str, within: Duration) -> Result<()> {
        retry("the VM's task to end", within, || {
            Ok((cluster::vm(self.lab, vm)?["task"] == 0).then_some(()))
        })
    }

    pub(super) fn expect(&mut self, what: &Expectation, within: Duration) -> Result<()> {
        let until = |what: &str, lab: &mut Lab, is_so: &mut dyn FnMut(&mut Lab) -> Result<bool>| {
            retry(what, within, || Ok(is_so(lab)?.then_some(())))
        };
        match what {
            Expectation::Runs { vm, on, not_on } => {
                self.runs(vm, on.as_deref(), not_on.as_deref(), within)
            }
            Expectation::State { vm, state } => {
                until("the expected VM state", self.lab, &mut |lab| {
                    has(&cluster::vm(lab, vm)?, "state", state)
                })
            }
            Expectation::ClusterVersion(version) => {
                releases::await_version(self.lab, *version, within)
            }
            Expectation::Capability { node, name } => {
                releases::await_capability(self.lab, &self.name(node)?, name, within)
            }
            Expectation::Succeeds(command) => self.await_success(command, within),
            Expectation::Login { vm, host } => self.log_in(vm, &self.name(host)?, within),
            Expectation::LoginAnswers { vm } => self.login_answers(vm, within),
            Expectation::GatewayMoved { network, from } => {
                self.gateway_moved(network, &self.name(from)?, within)
            }
            Expectation::ServerMoved { storage, from } => {
                let from = self.name(from)?;
                cluster::retry(&format!("a server other than {from}"), within, || {
                    Ok((cluster::server(self.lab, storage)? != from).then_some(()))
                })
            }
            Expectation::Settled { vm } => self.settled(vm, within),
            Expectation::Busy { vm } => {
                until("a task", self.lab, &mut |lab| Ok(cluster::vm(lab, vm)?["task"] != 0))
            }
            Expectation::NodeState { node, state } => {
                let node = self.name(node)?;
                until("the expected node state", self.lab, &mut |lab| {
                    let phase = cluster::node_phase(lab, &node)?;
                    ensure!(phase == *state, "node {node} is {phase}");
                    Ok(true)
                })
            }
            Expectation::Event { text } => {
                let after = self.last_event;
                until("the expected event", self.lab, &mut |lab| has_event(lab, after, text))
            }
            Expectation::Leader => {
                until("a leader", self.lab, &mut |lab| cluster::leader(lab).map(|_| true))
            }
            Expectation::Proof { vm, proof } => {
                until("the expected fence proof", self.lab, &mut |lab| {
                    has(&cluster::vm(lab, vm)?, "fence_proof", proof)
                })
            }
            Expectation::Waits { vm, text } => {
                until("the expected pending reason", self.lab, &mut |lab| {
                    let pending =
                        cluster::vm(lab, vm)?["pending"].as_str().unwrap_or("").to_owned();
                    ensure!(pending.contains(text), "the reason is `{pending}`");
                    Ok(true)
                })
            }
            Expectation::Yields { node, proof, yields } => {
                let node = self.name(node)?;
                until("the expected availability of the fence proof", self.lab, &mut |lab| {
                    let found = cluster::proof_outlook(lab, &node, proof)?;
                    ensure!(found["after_ms"].is_u64() == *yields, "the cluster reports {found}");
                    Ok(true)
                })
            }
            Expectation::WatchdogFired { host, before } => {
                self.watchdog_fired(&self.name(host)?, before.as_deref(), within)
            }
            Expectation::WatchdogQuiet { host } => {
                let (host, since) = (self.name(host)?, self.first_fault);
                let fired = self.lab.watchdog_fired(&host)?;
                let count = fired.iter().filter(|at| Some(**at) > since).count();
                ensure!(count == 0, "the watchdog of {host} has fired");
                Ok(())
            }
            Expectation::Ticks { vm } => self.await_tick(vm, within),
            Expectation::KeepsTicking { vm } => self.keeps_ticking(vm, within),
            Expectation::Silent { vm, host } => self.silent(vm, &self.name(host)?, within),
            Expectation::NeverRebooted { vm } => self.never_rebooted(vm),
            Expectation::KeepsConnection { vm } => self.keeps_connection(vm, within),
            Expectation::WritesRecords { vm } if self.is_debian(vm) => {
                self.writes_records(vm, within)
            }
            Expectation::WritesRecords { vm } => self.extends_journal(vm, within),
            Expectation::RecoveredRecords { vm } => self.recovered_records(vm, within),
            Expectation::Jailed { vm } => self.jailed(vm),
            Expectation::Restarted { vm } => self.restarted(vm, within),
            Expectation::FencedBy { node, method } => {
                let (nodes, methods) = (self.names(node)?, [method.as_str()]);
                nodes
                    .iter()
                    .try_for_each(|node| cluster::await_fencing(self.lab, node, &methods, within))
            }
            Expectation::Intact { vm } => self.intact(vm),
            Expectation::StorageTakes { node, takes } => {
                let address = cluster::storage_address(&self.name(node)?);
                until("the expected access to the NFS server", self.lab, &mut |lab| {
                    let status = lab.exec(STORAGE, &[REVOKE, "-s", &address], "", COMMAND)?;
                    ensure!(
                        (status.code == 0) == *takes,
                        "the server reports: {}",
                        status.stdout.trim()
                    );
                    Ok(true)
                })
            }
            Expectation::LunTakes { vm, host } => {
                let host = self.name(host)?;
                until("the LUN to accept the host's writes", self.lab, &mut |lab| {
                    cluster::on_lun(lab, "takes", vm, &host).map(|()| true)
                })
            }
            Expectation::ShutOut { vm, host } => {
                let host = self.name(host)?;
                until("the LUN to reject the host's writes", self.lab, &mut |lab| {
                    cluster::lun_refuses(lab, vm, &host).map(|()| true)
                })
            }
            Expectation::NoIoErrors { vm } => {
                let errors = self.lab.watch.vm(&self.own(vm)?.id).io_errors;
                ensure!(errors == 0, "the guest of {vm} saw {errors} I/O errors");
                Ok(())
            }
        }
    }

    /// Checks that the cluster reports the VM as running, and that the guest prints its periodic `tick` lines.
    fn runs(
        &mut self,
        vm: &str,
        on: Option<&str>,
        not_on: Option<&str>,
        within: Duration,
    ) -> Result<()> {
        let on = on.map(|node| self.name(node)).transpose()?;
        let not_on = not_on.map(|node| self.name(node)).transpose()?;
        let lab = &mut *self.lab;
        retry("the VM to run on the expected node", within, || {
            let vm = cluster::vm(lab, vm)?;
            Ok(is_running(&vm, on.as_deref(), not_on.as_deref())?.then_some(()))
        })?;
        self.await_tick(vm, within)
    }

    pub(super) fn own(&self, vm: &str) -> Result<&OwnVm> {
        self.vms.get(vm).with_context(|| format!("this scenario has no VM {vm}"))
    }

    fn watchdog_fired(&mut self, host: &str, before: Option<&str>, within: Duration) -> Result<()> {
        let since = self.first_fault;
        let what = format!("the watchdog of {host} to fire");
        let lab = &mut *self.lab;
        let fired = retry(&what, within, || {
            let fired = lab.watchdog_fired(host)?;
            Ok(fired.into_iter().find(|at| Some(*at) > since))
        })?;
        let Some(vm) = before else { return Ok(()) };
        let guest = self.lab.watch.vm(&self.own(vm)?.id);
        let elsewhere = guest.incarnations.iter().filter(|((name, _), _)| name != host);
        let mut first =
            elsewhere.filter_map(|(_, it)| it.first_tick.filter(|at| Some(*at) > since));
        match first.find(|at| *at < fired) {
            Some(at) => bail!(
                "broken promise: VM {vm} ran elsewhere {:.1} s before the watchdog of {host} had fired",
                (fired - at).as_secs_f64()
            ),
            None => Ok(()),
        }
    }

    fn keeps_ticking(&mut self, vm: &str, time: Duration) -> Result<()> {
        let end = self.lab.timeline.now() + time;
        while self.lab.timeline.now() < end {
            self.await_tick(vm, SILENCE)?;
        }
        Ok(())
    }

    /// Waits until the test guest reports further records. Its ticks do not show that, because they continue while its
    /// disk stalls.
    fn extends_journal(&self, vm: &str, within: Duration) -> Result<()> {
        let id = &self.own(vm)?.id;
        let wanted = self.lab.watch.vm(id).acknowledged + NEW_RECORDS;
        let has_written = self.lab.watch.wait(id, within, |guest| guest.acknowledged >= wanted);
        ensure!(
            has_written,
            "VM {vm} did not write {NEW_RECORDS} records in {} s",
            within.as_secs()
        );
        Ok(())
    }

    fn silent(&mut self, vm: &str, host: &str, time: Duration) -> Result<()> {
        let since = self.lab.timeline.now();
        let id = self.own(vm)?.id.clone();
        let ticked = self.lab.watch.wait(&id, time, |vm| vm.last_tick_on(host) > Some(since));
        ensure!(!ticked, "broken promise: a guest of VM {vm} ran on {host}");
        Ok(())
    }

    fn never_rebooted(&mut self, vm: &str) -> Result<()> {
        let own = self.own(vm)?;
        let boots = self.lab.watch.vm(&own.id).boots();
        ensure!(
            boots <= own.boots.max(1),
            "the guest of {vm} rebooted {} times",
            boots - own.boots
        );
        Ok(())
    }

    /// Checks the journal of a running VM. The newest record may still be in flight, so only older ones are checked.
    fn intact(&mut self, vm: &str) -> Result<()> {
        ensure!(!self.is_debian(vm), "only the test guest's disk can be read while it runs");
        let sectors = cluster::read_journal(self.lab, vm)?;
        match Journal::of(&sectors).faults(0).first() {
            None => Ok(()),
            Some(fault) => bail!("broken promise: the disk of VM {vm}: {fault}"),
        }
    }
}

fn has(value: &Json, key: &str, expected: &str) -> Result<bool> {
    let found = value[key].as_str().unwrap_or_default();
    ensure!(found == expected, "its {key} is {found}: {}", value["reason"]);
    Ok(true)
}

fn has_event(lab: &mut Lab, after: u64, text: &str) -> Result<bool> {
    let events = cluster::events(lab, after)?;
    let mut texts = events.iter().filter_map(|event| event["text"].as_str());
    Ok(texts.any(|found| found.contains(text)))
}

fn is_running(vm: &Json, on: Option<&str>, not_on: Option<&str>) -> Result<bool> {
    let (state, node) = (&vm["state"], vm["node"].as_str().unwrap_or_default());
    let there = on.is_none_or(|on| node == on) && not_on.is_none_or(|not_on| node != not_on);
    ensure!(state == "running" && there, "it is {state} on `{node}`; {}", vm["pending"]);
    Ok(true)
}
