//! Measures disk throughput, and how long a save waits for the disk's sync. Run with
//! `cargo nextest run --release -p bellwether-vmm --run-ignored only --no-capture measure_disk`.
//!
//! Each disk configuration in `MEASURE_DISKS` (`cache=none;cache=host`) runs each workload in turn, several times.
//! The best run counts, because the others reflect other load on the machine.
//!
//! `measure_queues` drives one disk from four threads, as four vCPUs would: through one queue, for which they
//! contend, and through several.

use std::fs::File;
use std::io::Write;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::driver::{Device, Driver, FLUSH, READ, WRITE};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{Advice, fadvise};
use serde_json::json;
use tempfile::NamedTempFile;
use vm_memory::Bytes;

const MIB: u64 = 1 << 20;
const IMAGE: u64 = 256 * MIB;
const TURN: Duration = Duration::from_millis(200);
const TURNS: usize = 5;
const FORMS: &str = "cache=none;cache=host";

/// A workload: requests of one size, at one queue depth.
#[derive(Clone, Copy)]
struct Load {
    name: &'static str,
    kind: u32,
    bytes: u64,
    at_once: u16,
    /// One pass through the image, so that no data comes from a cache. For writes, the time includes a sync.
    is_sequential: bool,
    /// The data is in the host's page cache, if the disk uses that.
    is_warm: bool,
    /// The image is all holes.
    is_sparse: bool,
    /// Each write is followed by a flush.
    flushes: bool,
}

const fn load(name: &'static str, kind: u32, bytes: u64, at_once: u16) -> Load {
    let is_sequential = bytes >= MIB;
    let (is_warm, is_sparse, flushes) = (false, false, false);
    Load { name, kind, bytes, at_once, is_sequential, is_warm, is_sparse, flushes }
}

const LOADS: [Load; 17] = [
    load("read 4 KiB, 1", READ, 4096, 1),
    load("read 4 KiB, 5", READ, 4096, 5),
    load("read 4 KiB, 32", READ, 4096, 32),
    Load { is_warm: true, ..load("read again 4 KiB, 1", READ, 4096, 1) },
    Load { is_warm: true, ..load("read again 4 KiB, 32", READ, 4096, 32) },
    load("write 4 KiB, 1", WRITE, 4096, 1),
    load("write 4 KiB, 5", WRITE, 4096, 5),
    load("write 4 KiB, 32", WRITE, 4096, 32),
    Load { flushes: true, ..load("write and flush 4 KiB, 1", WRITE, 4096, 1) },
    Load { flushes: true, ..load("write and flush 4 KiB, 32", WRITE, 4096, 32) },
    load("read 1 MiB in a row, 1", READ, MIB, 1),
    load("read 1 MiB in a row, 4", READ, MIB, 4),
    load("write 1 MiB in a row, 1", WRITE, MIB, 1),
    load("write 1 MiB in a row, 4", WRITE, MIB, 4),
    Load { is_sparse: true, ..load("first write 4 KiB, 32", WRITE, 4096, 32) },
    Load {
        is_sparse: true,
        flushes: true,
        ..load("first write and flush 4 KiB, 1", WRITE, 4096, 1)
    },
    Load { is_sparse: true, ..load("first write 1 MiB in a row, 4", WRITE, MIB, 4) },
];

struct Bench {
    image: NamedTempFile,
    driver: Driver,
    device: Device,
    random: SmallRng,
    next: u64,
}

impl Bench {
    fn new(form: &str) -> Self {
        let mut image = NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        for _ in 0..IMAGE / MIB {
            image.write_all(&[7; MIB as usize]).unwrap();
        }
        image.as_file().sync_all().unwrap();
        let driver = Driver::new(32, MIB);
        let words = if form.is_empty() { String::new() } else { format!(",{form}") };
        let device = Device::new(image.path(), &words, &driver.ram);
        for slot in 0..32 {
            let data = vec![slot as u8; MIB as usize];
            driver.ram.memory().write_slice(&data, driver.data(slot)).unwrap();
        }
        device.start(&driver);
        Self { image, driver, device, random: SmallRng::seed_from_u64(7), next: 0 }
    }

    fn put(&mut self, slot: u16, load: Load) {
        let places = IMAGE / load.bytes;
        self.next = (self.next + 1) % places;
        let place =
            if load.is_sequential { self.next } else { self.random.random_range(0..places) };
        self.driver.put(slot, load.kind, place * load.bytes / 512, load.bytes as u32);
    }

    /// Runs a workload once, and returns its requests per second.
    fn turn(&mut self, load: Load) -> f64 {
        if load.is_sparse {
            self.image.as_file().set_len(0).unwrap();
            self.image.as_file().set_len(IMAGE).unwrap();
        }
        self.device.block.disk().sync().unwrap();
        fadvise(self.image.as_file(), 0, None, Advice::DontNeed).unwrap();
        if load.is_warm {
            let mut image = File::open(self.image.path()).unwrap();
            std::io::copy(&mut image, &mut std::io::sink()).unwrap();
        }
        let (begun, mut done) = (Instant::now(), 0u32);
        (0..load.at_once).for_each(|slot| self.put(slot, load));
        self.device.ring();
        let mut is_flushing = [false; 32];
        while self.driver.under_way() > 0 || self.driver.has_answers() {
            let (slot, status) = self.driver.wait();
            assert_eq!(status, 0);
            let flushing = &mut is_flushing[usize::from(slot)];
            *flushing = load.flushes && !*flushing;
            if *flushing {
                self.driver.put(slot, FLUSH, 0, 0);
            } else {
                done += 1;
                let is_over = if load.is_sequential {
                    u64::from(done) + u64::from(load.at_once) > IMAGE / load.bytes
                } else {
                    begun.elapsed() >= TURN
                };
                if !is_over {
                    self.put(slot, load);
                }
            }
            self.device.ring();
        }
        if load.is_sequential {
            self.device.block.disk().sync().unwrap();
        }
        f64::from(done) / begun.elapsed().as_secs_f64()
    }

    /// Writes data, and measures the sync that a save would then wait for.
    fn sync_ms(&mut self) -> f64 {
        for _ in 0..IMAGE / MIB / 32 {
            let load = load("", WRITE, MIB, 32);
            (0..load.at_once).for_each(|slot| self.put(slot, load));
            self.device.ring();
            (0..load.at_once).for_each(|_| assert_eq!(self.driver.wait().1, 0));
        }
        let begun = Instant::now();
        self.device.block.disk().sync().unwrap();
        begun.elapsed().as_secs_f64() * 1000.0
    }
}

#[test]
#[ignore = "a measurement"]
fn measure_disk() {
    let forms = std::env::var("MEASURE_DISKS").unwrap_or_else(|_| FORMS.into());
    let mut benches: Vec<_> = forms.split(';').map(|form| (form, Bench::new(form))).collect();
    for load in LOADS {
        let mut best = vec![0f64; benches.len()];
        for _ in 0..TURNS {
            for (best, (_, bench)) in best.iter_mut().zip(&mut benches) {
                *best = best.max(bench.turn(load));
            }
        }
        for (best, (form, _)) in best.iter().zip(&benches) {
            println!("{}", json!({"form": form, "load": load.name, "per_s": best.round()}));
        }
    }
    for (form, bench) in &mut benches {
        let times = (0..TURNS).map(|_| bench.sync_ms());
        let least = times.fold(f64::MAX, f64::min);
        println!("{}", json!({"form": form, "load": "sync after 256 MiB", "ms": least}));
    }
}

/// Measures the 4 KiB reads per second of `PROCESSORS` threads, each with `AT_ONCE` reads in flight.
fn read_by_all(device: &Device, drivers: &[Mutex<Driver>], seed: u64) -> f64 {
    const PROCESSORS: usize = 4;
    const AT_ONCE: u16 = 8;
    let begun = Instant::now();
    let read = |processor: usize| {
        let mut random = SmallRng::seed_from_u64(seed + processor as u64);
        let queue = &drivers[processor % drivers.len()];
        let first = (processor / drivers.len()) as u16 * AT_ONCE;
        let mut put = |slot| {
            let sector = random.random_range(0..IMAGE / 4096) * 8;
            queue.lock().put(slot, READ, sector, 4096);
            device.ring();
        };
        (first..first + AT_ONCE).for_each(&mut put);
        let mut done = 0u32;
        while begun.elapsed() < TURN {
            // With a single queue this may be another thread's completion. That is fine, because all do the same work.
            let answer = queue.lock().answer();
            if let Some((slot, status)) = answer {
                assert_eq!(status, 0);
                done += 1;
                put(slot);
            }
        }
        done
    };
    let done: u32 = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..PROCESSORS).map(|it| scope.spawn(move || read(it))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    let took = begun.elapsed().as_secs_f64();
    for driver in drivers {
        let mut driver = driver.lock();
        while driver.under_way() > 0 || driver.has_answers() {
            driver.wait();
        }
    }
    f64::from(done) / took
}

#[test]
#[ignore = "a measurement"]
fn measure_queues() {
    let mut image = NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    (0..IMAGE / MIB).for_each(|_| image.write_all(&[7; MIB as usize]).unwrap());
    image.as_file().sync_all().unwrap();
    let benches = [(1, "cache=none"), (4, "cache=none"), (1, "cache=host"), (4, "cache=host")];
    let benches = benches.map(|(queues, form)| {
        let drivers = Driver::several(queues, 32, 4096);
        let words = format!(",{form}");
        let ram = &drivers[0].ram;
        let device = Device::with_queues(queues as usize, image.path(), &words, ram);
        device.start_all(&drivers);
        let drivers: Vec<_> = drivers.into_iter().map(Mutex::new).collect();
        (queues, form, device, drivers)
    });
    let mut best = [0f64; 4];
    for turn in 0..TURNS as u64 {
        for (best, (_, _, device, drivers)) in best.iter_mut().zip(&benches) {
            *best = best.max(read_by_all(device, drivers, turn));
        }
    }
    for (best, (queues, form, ..)) in best.iter().zip(&benches) {
        println!("{}", json!({"form": form, "queues": queues, "per_s": best.round()}));
    }
}
