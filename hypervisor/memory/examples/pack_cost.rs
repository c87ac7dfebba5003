//! Measures how much time the compression of a state file costs, and how much space it saves. One run saves the same
//! memory with each set of format options in turn.
//!
//! `cargo run --release -p bellwether-memory --example pack_cost -- [dir] [MiB] [rounds] [content]`
//!
//! The memory is filled with the files of a directory (`/usr/lib`), because most of a guest's memory holds data
//! read from its disk.
#![expect(clippy::print_stdout, reason = "a benchmark talks to the person who runs it")]

use std::error::Error;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use bellwether_memory::{GuestRam, SaveOptions, save_memory};
use bellwether_statefile::{
    AlignedBuf, CHUNK_SIZE, Expect, Form, GROUP_CHUNKS, Identity, Known, StateFile,
    StateFileWriter, StateKey,
};
use bellwether_types::{Epoch, VmId};
use uuid::Uuid;
use vm_memory::{Bytes, GuestAddress};

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The cost of one save and of reading its file back.
#[derive(Clone, Copy, Default)]
struct Cost {
    on_disk: u64,
    save_s: f64,
    read_s: f64,
}

fn main() -> Outcome<()> {
    let mut arguments = std::env::args().skip(1);
    let directory = arguments.next().unwrap_or_else(|| "/tmp".to_owned());
    let mib: u64 = arguments.next().map_or(Ok(1024), |text| text.parse())?;
    let rounds: u64 = arguments.next().map_or(Ok(5), |text| text.parse())?;
    let content = arguments.next().unwrap_or_else(|| "/usr/lib".to_owned());
    let ram = GuestRam::new(mib << 20)?;
    let used = populate(&ram, Path::new(&content))?;
    println!("{} MiB of {content} in {mib} MiB of guest memory; medians of {rounds}", used >> 20);
    let key = StateKey::new([5; 32]);
    let forms = [(None, false), (None, true), (Some(&key), false), (Some(&key), true)];
    let mut costs = vec![Vec::new(); forms.len()];
    for round in 0..rounds {
        for (index, (key, packed)) in forms.iter().enumerate() {
            let form = Form { key: *key, rounds: false, packed: *packed };
            let generation = round * forms.len() as u64 + index as u64;
            costs[index].push(measure(Path::new(&directory), &ram, form, generation)?);
        }
    }
    for ((key, packed), costs) in forms.iter().zip(&costs) {
        let encrypted = if key.is_some() { "encrypted" } else { "plain" };
        let packed = if *packed { "compressed" } else { "raw" };
        println!(
            "  {encrypted:9}  {packed:10}  {:5} MiB  saved in {:5.0} ms  read in {:5.0} ms",
            costs[0].on_disk >> 20,
            median(costs, |cost| cost.save_s) * 1e3,
            median(costs, |cost| cost.read_s) * 1e3,
        );
    }
    Ok(())
}

fn median(costs: &[Cost], field: impl Fn(&Cost) -> f64) -> f64 {
    let mut values: Vec<f64> = costs.iter().map(field).collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Fills the memory with files, each starting on a page boundary, until it is full or no files remain.
fn populate(ram: &GuestRam, content: &Path) -> Outcome<u64> {
    let end = ram.regions().first().map_or(0, |region| region.length);
    let (mut at, mut left) = (0, vec![content.to_path_buf()]);
    while let Some(path) = left.pop() {
        let metadata = fs::symlink_metadata(&path)?;
        if metadata.is_dir() {
            let mut inside: Vec<PathBuf> =
                fs::read_dir(&path)?.filter_map(|entry| Some(entry.ok()?.path())).collect();
            inside.sort();
            left.extend(inside);
        } else if metadata.is_file() && at < end {
            let mut bytes = fs::read(&path).unwrap_or_default();
            bytes.truncate((end - at) as usize);
            ram.memory().write_slice(&bytes, GuestAddress(at))?;
            at = (at + bytes.len() as u64).next_multiple_of(4096);
        }
    }
    Ok(at.min(end))
}

fn measure(directory: &Path, ram: &GuestRam, form: Form<'_>, generation: u64) -> Outcome<Cost> {
    let vm_id = VmId::from_uuid(Uuid::from_u128(2));
    let identity = Identity { vm_id, epoch: Epoch(1), generation };
    let begun = Instant::now();
    let mut writer = StateFileWriter::create_as(form, directory, identity, &ram.regions())?;
    save_memory(ram, &mut writer, &SaveOptions::default())?;
    let sealed = writer.seal()?;
    let save_s = begun.elapsed().as_secs_f64();
    let on_disk = fs::metadata(&sealed.path)?.blocks() * 512;
    let begun = Instant::now();
    let expect = Expect { vm_id, epoch: Epoch(1), generation: None, hash: sealed.hash };
    let file = StateFile::open_knowing(&sealed.path, &expect, form.key, Known::default())?;
    let mut buffer = AlignedBuf::new((GROUP_CHUNKS * CHUNK_SIZE) as usize);
    for chunk in (0..file.layout().chunk_count()).step_by(GROUP_CHUNKS as usize) {
        let count = GROUP_CHUNKS.min(file.layout().chunk_count() - chunk);
        file.read_group(chunk, count, &mut buffer)?;
    }
    let read_s = begun.elapsed().as_secs_f64();
    fs::remove_file(&sealed.path)?;
    Ok(Cost { on_disk, save_s, read_s })
}
