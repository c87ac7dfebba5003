//! Measures disk and network performance. One VM runs under our VMM and one under QEMU. Both run all the time, and one
//! is under load while the other is idle.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use bellwether_guest_logic::bench::{BLOCK_BYTES, FRAME_BYTES_MAX, FRAME_BYTES_MIN};
use bellwether_luks::Codec;
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};

use crate::host::Host;
use crate::network::{BACKLOG_MAX, GUEST_MAC, Network};
use crate::ours::Prepared;
use crate::report::{Goal, Row};
use crate::startup::memory_rows;
use crate::usage::{CpuSeconds, CpuTimes, Resident};
use crate::vm::{Devices, Totals, Vm};
use crate::{Args, peer};

const SIDES: [&str; 2] = ["ours", "qemu"];
const GOAL: f64 = 1.1;
const MIB: u64 = 1 << 20;

pub struct Workload {
    name: &'static str,
    job: Job,
    figure: Figure,
}

#[derive(Clone, Copy)]
enum Job {
    /// A disk job: the command for the guest, without its duration.
    Disk(&'static str),
    Send {
        frame_bytes: u64,
    },
    Receive {
        frames: u64,
        frame_bytes: u64,
    },
}

#[derive(Clone, Copy)]
enum Figure {
    Requests,
    Packets,
    Bytes,
    Latency,
}

const fn workload(name: &'static str, job: Job, figure: Figure) -> Workload {
    Workload { name, job, figure }
}

pub static WORKLOADS: [Workload; 11] = [
    workload("read-1", Job::Disk("random-read 4096 1"), Figure::Requests),
    workload("read-32", Job::Disk("random-read 4096 32"), Figure::Requests),
    workload("write-1", Job::Disk("random-write 4096 1"), Figure::Requests),
    workload("write-32", Job::Disk("random-write 4096 32"), Figure::Requests),
    workload("read-seq", Job::Disk("read 1048576 4"), Figure::Bytes),
    workload("write-seq", Job::Disk("write 1048576 4"), Figure::Bytes),
    workload("flush", Job::Disk("flush"), Figure::Latency),
    workload("send-packets", Job::Send { frame_bytes: FRAME_BYTES_MIN }, Figure::Packets),
    workload("send-bytes", Job::Send { frame_bytes: FRAME_BYTES_MAX }, Figure::Bytes),
    workload(
        "receive-packets",
        Job::Receive { frames: BACKLOG_MAX, frame_bytes: FRAME_BYTES_MIN },
        Figure::Packets,
    ),
    workload(
        "receive-bytes",
        Job::Receive { frames: 4096, frame_bytes: FRAME_BYTES_MAX },
        Figure::Bytes,
    ),
];

impl Workload {
    /// The names by which `--only` selects this measurement: its own, and its group's.
    pub fn names(&self) -> [&'static str; 2] {
        [self.name, if self.uses_disk() { "disk" } else { "network" }]
    }

    fn uses_disk(&self) -> bool {
        matches!(self.job, Job::Disk(_))
    }

    fn rows(&self, sides: &[Vec<Turn>; 2]) -> [Row; 5] {
        let row = |part: &str, unit, goal, value: fn(&Totals, &CpuSeconds) -> f64| {
            let turns =
                sides.each_ref().map(|it| it.iter().map(|it| value(&it.totals, &it.cpu)).collect());
            Row::new(format!("{}{part}", self.name), unit, goal, turns)
        };
        let (rate, cost) = (Goal::Rate(GOAL), Goal::Cost(GOAL));
        [
            match self.figure {
                Figure::Requests => row("", "requests/s", rate, |it, _| it.requests / it.seconds),
                Figure::Packets => row("", "packets/s", rate, |it, _| it.requests / it.seconds),
                Figure::Bytes => row("", "MiB/s", rate, |it, _| it.bytes / MIB as f64 / it.seconds),
                Figure::Latency => row("", "µs", cost, |it, _| it.seconds * 1e6 / it.requests),
            },
            row(".cpu", "µs each", cost, |it, cpu| cpu.total * 1e6 / it.requests),
            row(".cpu-without-vcpu", "µs each", Goal::None, |it, cpu| {
                (cpu.total - cpu.vcpu) * 1e6 / it.requests
            }),
            row(".notifications", "each", Goal::None, |it, _| it.notifications / it.requests),
            row(".interrupts", "each", Goal::None, |it, _| it.interrupts / it.requests),
        ]
    }
}

struct Turn {
    totals: Totals,
    cpu: CpuSeconds,
}

struct Side {
    name: &'static str,
    vm: Vm,
    network: Network,
}

impl Side {
    fn start(
        host: &Host,
        name: &'static str,
        network: Network,
        disk: &Path,
        has_checkpoint: bool,
    ) -> Result<Self> {
        let devices = Devices { disk, tap: &network.tap, mac: GUEST_MAC, has_checkpoint };
        let vm = if name == SIDES[0] {
            Prepared::new(host, Some(&devices))?.start(host)?.0
        } else {
            peer::start(host, &mut peer::with_devices(host, &devices)?)?
        };
        vm.expect("bench ready").with_context(|| format!("boot the guest of the side `{name}`"))?;
        network.await_forwarding()?;
        Ok(Self { name, vm, network })
    }

    fn turn(&mut self, job: Job, ms: u64) -> Result<Turn> {
        let command = match job {
            Job::Disk(command) => format!("{command} {ms}"),
            Job::Send { frame_bytes } => format!("send {frame_bytes} {ms}"),
            Job::Receive { frames, frame_bytes } => {
                self.network.queue(frames, frame_bytes)?;
                format!("receive {frames}")
            }
        };
        let frames_before = self.network.frames_from_guest()?;
        let before = CpuTimes::read(&self.vm.processes)?;
        let totals = self.vm.run(&command)?;
        let cpu = CpuTimes::read(&self.vm.processes)?.since(&before);
        let Totals { requests, bytes, .. } = totals;
        ensure!(requests > 0.0, "the guest completed no request");
        // Check the frames, so that a VMM cannot look faster by dropping or truncating them.
        match job {
            Job::Disk(_) => {}
            Job::Send { .. } => {
                let arrived = self.network.frames_from_guest()? - frames_before;
                ensure!(arrived >= requests, "{arrived} of {requests} frames reached the host");
            }
            Job::Receive { frame_bytes, .. } => {
                let is_whole = (bytes / requests).round() == frame_bytes as f64;
                ensure!(is_whole, "the guest received {bytes} bytes in {requests} frames");
            }
        }
        Ok(Turn { totals, cpu })
    }
}

pub fn measure(host: &Host, workloads: &[&Workload], args: &Args) -> Result<Vec<Row>> {
    let mut disk = host.storage.0.join("disk.raw");
    if args.encrypt {
        host.key.add_to_keyring();
        disk.set_file_name(host.key.id().name("disk"));
    }
    let mib = if workloads.iter().any(|it| it.uses_disk()) { args.size } else { 1 };
    write_disk(&disk, mib).with_context(|| format!("write {}", disk.display()))?;
    let start = |name| Side::start(host, name, Network::create(name)?, &disk, false);
    let mut sides = SIDES.into_iter().map(start).collect::<Result<Vec<_>>>()?;
    let mut rows = Vec::new();
    for workload in workloads {
        eprintln!("{}", workload.name);
        let mut turns = [Vec::new(), Vec::new()];
        for round in 0..=args.turns {
            for index in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
                if args.checkpoint {
                    let Side { name, network, vm } = sides.remove(index);
                    drop(vm);
                    sides.insert(index, Side::start(host, name, network, &disk, true)?);
                }
                let side = &mut sides[index];
                let turn = (side.turn(workload.job, args.turn_ms)).with_context(|| {
                    format!("measure {} on the side `{}`", workload.name, side.name)
                })?;
                // Discard the first round, which is only a warm-up.
                turns[index].extend((round > 0).then_some(turn));
            }
        }
        rows.extend(workload.rows(&turns));
    }
    if args.wants(&["memory"]) {
        let [ours, qemu] = [0, 1].map(|side| Resident::read(&sides[side].vm.processes));
        rows.extend(memory_rows("memory-after-load", Goal::None, [vec![ours?], vec![qemu?]]));
    }
    Ok(rows)
}

/// Allocates and writes all of the disk, so that no request allocates or reads a hole. Each block begins with a number,
/// which the guest checks when it reads the block.
fn write_disk(path: &Path, mib: u64) -> Result<()> {
    let (file, codec) = (File::create(path)?, Codec::of(path)?);
    // Preallocation keeps the file in few extents. Not every file system supports it.
    let _best_effort = fallocate(&file, FallocateFlags::empty(), 0, codec.file_bytes(mib * MIB));
    codec.write_header(&file)?;
    let mut chunk: Vec<u8> =
        (0..MIB / 16).flat_map(|_| uuid::Uuid::new_v4().into_bytes()).collect();
    let mut numbers = 0u64..;
    for at in 0..mib {
        for (block, number) in chunk.chunks_mut(BLOCK_BYTES as usize).zip(&mut numbers) {
            block[..8].copy_from_slice(&number.to_le_bytes());
        }
        codec.content(&file).write_all_at(&chunk, at * MIB)?;
    }
    file.sync_all()?;
    // Drop the file from the page cache now. Otherwise direct I/O would have to evict the pages during the measurement.
    Ok(fadvise(&file, 0, None, Advice::DontNeed)?)
}
