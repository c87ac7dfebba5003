//! Measures the time from executing a VMM to the guest's first line, and the memory of a VM that has just started.
//! These VMs have no disk and no NIC, because QEMU's `microvm` has no PCI bus.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::host::Host;
use crate::ours::{self, Prepared, Steps};
use crate::peer;
use crate::report::{Goal, Row};
use crate::usage::Resident;
use crate::vm::Vm;

const START_GOAL: f64 = 0.33;
const MEMORY_GOAL_MIB: f64 = 5.0;

struct Start {
    first_line: Duration,
    steps: Steps,
    /// The resident memory of the VMM and of its jailer.
    resident: [Resident; 2],
}

fn time(start: impl FnOnce() -> Result<(Vm, Steps)>) -> Result<Start> {
    let began = Instant::now();
    let (vm, steps) = start()?;
    vm.expect("boot ")?;
    let first_line = began.elapsed();
    vm.expect("bench ready")?;
    Ok(Start { first_line, steps, resident: Resident::read(&vm.processes)? })
}

/// Returns the rows for the start time, and those for the memory.
pub fn measure(host: &Host, turns: u64) -> Result<(Vec<Row>, Vec<Row>)> {
    eprintln!("start, memory");
    let (mut microvm, mut run) = (peer::microvm(host)?, ours::standalone(host));
    let (mut jailed, mut qemu, mut unjailed) = (Vec::new(), Vec::new(), Vec::new());
    let log = host.run.0.join("standalone.log");
    for _ in 0..=turns {
        let prepared = Prepared::new(host, None)?;
        jailed.push(time(|| prepared.start(host))?);
        qemu.push(time(|| Ok((peer::start(host, &mut microvm)?, Steps::new())))?);
        unjailed.push(time(|| Ok((Vm::on_stdio(&mut run, log.clone())?, Steps::new())))?);
    }
    // Discard the first start of each kind, which only fills the page cache.
    let (jailed, qemu, unjailed) = (&jailed[1..], &qemu[1..], &unjailed[1..]);

    let ms = |time: Duration| time.as_secs_f64() * 1e3;
    let times =
        |ours: &[Start]| [ours, qemu].map(|it| it.iter().map(|it| ms(it.first_line)).collect());
    let mut start = vec![Row::new("start", "ms", Goal::Fraction(START_GOAL), times(jailed))];
    for (index, (step, _)) in jailed[0].steps.iter().enumerate() {
        let ends = jailed.iter().map(|it| ms(it.steps[index].1)).collect();
        start.push(Row::new(format!("start.{step}"), "ms", Goal::None, [ends, Vec::new()]));
    }
    start.push(Row::new("start.without-jail", "ms", Goal::None, times(unjailed)));

    let residents = |starts: &[Start]| starts.iter().map(|it| it.resident).collect::<Vec<_>>();
    let mut memory =
        memory_rows("memory", Goal::Limit(MEMORY_GOAL_MIB), [jailed, qemu].map(residents));
    let totals = [unjailed, qemu].map(|it| it.iter().map(|it| it.resident[0].total()).collect());
    memory.push(Row::new("memory.without-jail", "MiB", Goal::None, totals));
    Ok((start, memory))
}

/// The report's rows for memory: the total of a VMM and its jailer, then that total split by kind and by process.
pub fn memory_rows(name: &str, goal: Goal, sides: [Vec<[Resident; 2]>; 2]) -> Vec<Row> {
    let row = |part: &str, goal, value: fn(Resident, Resident) -> f64| {
        let turns = sides
            .each_ref()
            .map(|it| it.iter().map(|[vmm, jailer]| value(*vmm, *jailer)).collect());
        Row::new(format!("{name}{part}"), "MiB", goal, turns)
    };
    vec![
        row("", goal, |vmm, jailer| vmm.total() + jailer.total()),
        row(".anonymous", Goal::None, |vmm, jailer| vmm.anonymous + jailer.anonymous),
        row(".file-backed", Goal::None, |vmm, jailer| vmm.file_backed + jailer.file_backed),
        row(".vmm", Goal::None, |vmm, _| vmm.total()),
        row(".jailer", Goal::None, |_, jailer| jailer.total()),
    ]
}
