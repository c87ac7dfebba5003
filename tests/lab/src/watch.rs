//! The guests' output with the lab's timestamps: which incarnation ran when, and which journal records were
//! acknowledged as durable.
//!
//! The demo's [`Line`] says what a line means. Only ticks are read here, because Debian guests print a shorter form.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bellwether_demo::lines::Line;
use parking_lot::{Condvar, Mutex};

use crate::timeline::Timeline;

/// If a guest has been silent for longer than this, its next `tick` line is written to the lab's log (the timeline).
const NOTED_SILENCE: Duration = Duration::from_secs(1);

#[derive(Clone, Default)]
pub struct Watch {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    vms: Mutex<BTreeMap<String, Vm>>,
    changed: Condvar,
}

/// A summary of all output of one VM.
#[derive(Clone, Default, Debug)]
pub struct Vm {
    /// The VM's incarnations, keyed by host and epoch.
    pub incarnations: BTreeMap<(String, u64), Incarnation>,
    /// The newest record that a guest reported as acknowledged.
    pub acknowledged: u64,
    /// The lines that report damage; see [`Line::damage`].
    pub damage: Vec<String>,
    /// The number of `ioerror` lines, with which the guest reports failed disk requests.
    pub io_errors: u64,
    last_tick: Option<Duration>,
    /// The longest time between two `tick` lines of the guest, across all incarnations, and when that gap ended.
    pub longest_silence: Duration,
    pub silence_ended: Duration,
    last_record: Option<Duration>,
    /// The longest time between two acknowledged records.
    pub longest_stall: Duration,
}

#[derive(Clone, Default, Debug)]
pub struct Incarnation {
    pub first_seen: Duration,
    pub last_seen: Duration,
    pub first_tick: Option<Duration>,
    pub last_tick: Option<Duration>,
    pub ticks: u64,
    pub last_tick_line: String,
    /// Whether this incarnation printed a boot line. A guest that was migrated or restored prints none.
    pub booted: bool,
}

impl Watch {
    pub fn take(&self, host: &str, vm_id: &str, epoch: u64, line: &str, timeline: &Timeline) {
        let now = timeline.now();
        let mut vms = self.shared.vms.lock();
        let vm = vms.entry(vm_id.to_owned()).or_default();
        let known = vm.incarnations.get(&(host.to_owned(), epoch));
        // When the lab agent reattaches to a console, the last lines are repeated. Ignore them, because they do not
        // show that the guest is running.
        let latest = known.and_then(|it| tick_number(&it.last_tick_line));
        if tick_number(line).is_some_and(|number| Some(number) <= latest) {
            return;
        }
        let before = known.filter(|it| it.last_tick.is_some_and(|last| now - last > NOTED_SILENCE));
        let before = before.map(|it| it.last_tick_line.clone());
        vm.take(host, epoch, line, now);
        drop(vms);
        self.shared.changed.notify_all();
        let short = vm_id.get(..8).unwrap_or(vm_id);
        if let Some(before) = before
            && line.starts_with("tick ")
        {
            timeline
                .note(host, &format!("guest {short}.{epoch}: `{line}` follows `{before}` late"));
        }
        // `tick` and `journal` lines come several times a second, so they are only counted, not logged.
        if !line.starts_with("tick ")
            && !line.starts_with("journal ")
            && !line.starts_with("pattern ")
        {
            timeline.note(host, &format!("guest {short}.{epoch}: {line}"));
        }
    }

    /// Resets the VM's longest silence and stall, so that only the time from now on counts.
    pub fn forget_silence(&self, vm_id: &str) {
        if let Some(vm) = self.shared.vms.lock().get_mut(vm_id) {
            vm.longest_silence = Duration::ZERO;
            vm.longest_stall = Duration::ZERO;
        }
    }

    pub fn vm(&self, vm_id: &str) -> Vm {
        self.shared.vms.lock().get(vm_id).cloned().unwrap_or_default()
    }

    /// Waits until a VM's output satisfies the condition.
    pub fn wait(&self, vm_id: &str, limit: Duration, is_so: impl Fn(&Vm) -> bool) -> bool {
        let deadline = Instant::now() + limit;
        let mut vms = self.shared.vms.lock();
        loop {
            if vms.get(vm_id).is_some_and(&is_so) {
                return true;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            self.shared.changed.wait_for(&mut vms, left);
        }
    }
}

fn tick_number(line: &str) -> Option<u64> {
    line.strip_prefix("tick ")?.split(' ').next()?.parse().ok()
}

impl Vm {
    fn take(&mut self, host: &str, epoch: u64, line: &str, now: Duration) {
        let is_tick = line.split(' ').next() == Some("tick");
        if is_tick {
            self.record_tick(now);
        }
        let incarnation = self
            .incarnations
            .entry((host.to_owned(), epoch))
            .or_insert_with(|| Incarnation { first_seen: now, ..Incarnation::default() });
        incarnation.last_seen = now;
        if is_tick {
            incarnation.ticks += 1;
            line.clone_into(&mut incarnation.last_tick_line);
            incarnation.first_tick.get_or_insert(now);
            incarnation.last_tick = Some(now);
        }
        let parsed = Line::parse(line);
        if parsed.damage().is_some() {
            self.damage.push(line.to_owned());
        }
        match parsed {
            Line::Boot => incarnation.booted = true,
            Line::Journal(seq) => self.record_acknowledgement(seq, now),
            Line::IoError(_) => self.io_errors += 1,
            _ => {}
        }
    }

    fn record_acknowledgement(&mut self, seq: u64, now: Duration) {
        // A console repeats its last lines when the lab agent reattaches.
        if seq > self.acknowledged {
            let stall = self.last_record.replace(now).map_or(Duration::ZERO, |last| now - last);
            (self.acknowledged, self.longest_stall) = (seq, self.longest_stall.max(stall));
        }
    }

    fn record_tick(&mut self, now: Duration) {
        let silence = self.last_tick.map_or(Duration::ZERO, |last| now - last);
        self.last_tick = Some(now);
        if silence > self.longest_silence {
            self.longest_silence = silence;
            self.silence_ended = now;
        }
    }

    /// The guest's latest sign of life, on any host.
    pub fn last_tick(&self) -> Option<Duration> {
        self.last_tick
    }

    /// The latest sign of life on one host.
    pub fn last_tick_on(&self, host: &str) -> Option<Duration> {
        let own = self.incarnations.iter().filter(|((name, _), _)| name == host);
        own.filter_map(|(_, incarnation)| incarnation.last_tick).max()
    }

    /// When the first VMM that started after this moment ran its guest.
    pub fn start_after(&self, moment: Duration) -> Option<Duration> {
        let starts = self.incarnations.values().map(|incarnation| incarnation.first_seen);
        starts.filter(|start| *start > moment).min()
    }

    /// The number of boots of this guest's kernel that were seen.
    pub fn boots(&self) -> usize {
        self.incarnations.values().filter(|incarnation| incarnation.booted).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_of_both_kinds_of_guest_is_summarised() {
        let bad_disk = "disk sectors=8 ro=0 records=2 last=2 bad=1";
        let fatal = "FATAL memory address=0x1";
        let lines = [
            "boot x",
            "disk sectors=8 ro=0 records=0 last=none bad=0",
            "tick 1 10 1",
            "tick 2",
            "journal 7",
            "journal 3",
            "ioerror write sector=1 status=1",
            bad_disk,
            fatal,
        ];
        let mut vm = Vm::default();
        for line in lines {
            vm.take("node1", 1, line, Duration::ZERO);
        }
        assert_eq!((vm.boots(), vm.acknowledged, vm.io_errors), (1, 7, 1));
        assert_eq!(vm.incarnations[&("node1".to_owned(), 1)].ticks, 2);
        assert_eq!(vm.damage, [bad_disk, fatal]);
    }

    #[test]
    fn only_a_new_record_ends_a_stall() {
        let mut vm = Vm::default();
        for (second, line) in
            [(20, "journal 1"), (22, "tick 1"), (25, "journal 1"), (29, "journal 2")]
        {
            vm.take("node1", 1, line, Duration::from_secs(second));
        }
        assert_eq!(vm.longest_stall, Duration::from_secs(9));
    }
}
