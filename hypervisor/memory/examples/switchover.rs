//! Measures how much of a migration's downtime the source and the destination spend on memory and the state file's
//! tables. It tries several memory sizes, and the time should not grow with the size. There is no guest, and so no KVM
//! dirty log.
//!
//! `cargo run --release -p bellwether-memory --example switchover -- [dir] [MiB,..] [rounds] [pages] [late]`
//!
//! `pages` is the number of pages written per round, and `late` the number in the final round.
#![expect(clippy::print_stdout, reason = "a benchmark talks to the person who runs it")]

#[path = "../tests/no_guest/mod.rs"]
mod no_guest;

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bellwether_memory::{
    Ahead, Buffers, Copier, GuestRam, LazyOptions, LazyRestore, PageSet, Piece, StopSignal,
    collect_dirty,
};
use bellwether_statefile::{
    Expect, Form, Identity, PAGE_SIZE, StateFile, StateFileWriter, StateKey,
};
use bellwether_types::{Epoch, VmId};
use parking_lot::Mutex;
use uuid::Uuid;
use vm_memory::{Bytes, GuestAddress};

use crate::no_guest::NoGuest;

type Outcome<T> = Result<T, Box<dyn Error>>;

const REPEATS: u64 = 7;
/// Number of pages in use. Using few pages makes the state file quick to write. They are spread evenly over the memory,
/// so the file's tables are as long as if all memory were in use.
const PAGES_IN_USE: u64 = 4096;
const PARTS: [&str; 4] = ["residue", "seal", "open", "start"];

fn main() -> Outcome<()> {
    let mut arguments = std::env::args().skip(1);
    let directory = arguments.next().unwrap_or_else(|| "/tmp".to_owned());
    let sizes = arguments.next().unwrap_or_else(|| "256,4096,65536,1048576".to_owned());
    let mut number = |default: u64| arguments.next().map_or(Ok(default), |text| text.parse());
    let amounts = Amounts { rounds: number(4)?, pages: number(500)?, late: number(64)? };
    println!("{amounts:?}, medians of {REPEATS}, microseconds");
    for mib in sizes.split(',') {
        let mib: u64 = mib.parse()?;
        let ram = Arc::new(GuestRam::new(mib << 20)?);
        write(&ram, PAGES_IN_USE, 1)?;
        let times = (1..=REPEATS)
            .map(|generation| measure(Path::new(&directory), &ram, generation, amounts));
        let mut times: Vec<[u128; 4]> = times.collect::<Outcome<_>>()?;
        let mut median = |part: usize| {
            times.sort_by_key(|time| time[part]);
            times[times.len() / 2][part]
        };
        let parts = (0..).zip(PARTS).map(|(part, name)| format!("  {name} {:6}", median(part)));
        println!("{mib:7} MiB{}", parts.collect::<String>());
    }
    Ok(())
}

/// How much the simulated guest writes during the pre-copy.
#[derive(Clone, Copy, Debug)]
struct Amounts {
    rounds: u64,
    /// Pages written per round.
    pages: u64,
    /// Pages in the final round, which is not prefetched.
    late: u64,
}

fn write(ram: &GuestRam, pages: u64, byte: u8) -> Outcome<()> {
    let step = (ram.size() / pages.max(1)).next_multiple_of(PAGE_SIZE);
    for region in ram.regions() {
        for at in (0..region.length).step_by(step as usize) {
            ram.memory().write_obj(byte, GuestAddress(region.start + at))?;
        }
    }
    Ok(())
}

/// Runs a pre-copy with prefetch. Returns the microseconds that each step of the downtime took (see [`PARTS`]).
fn measure(
    directory: &Path,
    ram: &Arc<GuestRam>,
    generation: u64,
    Amounts { rounds, pages, late }: Amounts,
) -> Outcome<[u128; 4]> {
    let identity =
        Identity { vm_id: VmId::from_uuid(Uuid::from_u128(3)), epoch: Epoch(1), generation };
    let key = StateKey::new([5; 32]);
    let form = Form { key: Some(&key), rounds: true, packed: false };
    let mut writer = StateFileWriter::create_as(form, directory, identity, &ram.regions())?;
    let (stop, pieces) = (StopSignal::default(), Mutex::new(Vec::<Piece>::new()));
    let on_piece = |piece| pieces.lock().push(piece);
    let copier = Copier {
        ram,
        log: Some(&NoGuest),
        threads: 2,
        buffers: &Buffers::default(),
        pace: &|_| (),
        stop: &stop,
        on_piece: Some(&on_piece),
        free: None,
    };
    copier.round_zero(&writer)?;
    writer.freeze_fixed()?;
    let mut set = PageSet::empty(ram);
    let mut next_round = |round: u64, pages: u64| -> Outcome<Duration> {
        write(ram, pages, round as u8)?;
        let begun = Instant::now();
        collect_dirty(ram, &NoGuest, &mut set)?;
        copier.round(&writer, round as u32, &mut set)?;
        Ok(begun.elapsed())
    };
    (1..=rounds).try_for_each(|round| next_round(round, pages).map(drop))?;
    let target = Arc::new(GuestRam::new(ram.size())?);
    let mut ahead = Ahead::open(target, writer.path(), &identity, Some(&key))?;
    ahead.load(&pieces.lock(), &|| false);
    writer.flush()?;
    let final_round = next_round(rounds + 1, late)?;
    // The device state of a VM with four vCPUs: 12 KiB per vCPU, and some small devices.
    for section in 0..24 {
        let length = if section < 4 { 12 << 10 } else { 200 };
        writer.add_section(&format!("device.{section}"), 1, &vec![1; length])?;
    }
    let begun = Instant::now();
    let sealed = writer.seal()?;
    let seal = begun.elapsed();
    // Evict the file, because a real destination would not have it in its page cache.
    let file = std::fs::File::open(&sealed.path)?;
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    let Identity { vm_id, epoch, .. } = identity;
    let expect = Expect { vm_id, epoch, generation: Some(generation), hash: sealed.hash };
    let begun = Instant::now();
    let known = ahead.take_index();
    let file = StateFile::open_knowing(&sealed.path, &expect, Some(&key), known)?;
    let opened = begun.elapsed();
    let restore = LazyRestore::start_after(ahead, file, LazyOptions::default())?;
    let started = begun.elapsed() - opened;
    restore.wait_done()?;
    std::fs::remove_file(&sealed.path)?;
    Ok([final_round, seal, opened, started].map(|time| time.as_micros()))
}
