//! Random histories, compared with a model that keeps every point in memory.

use std::collections::BTreeMap;
use std::fs::{self, File};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::site::{BLOCK, Files, Site, read};

const SECTOR: usize = 512;

fn change(site: &mut Site, rng: &mut StdRng) {
    let sectors =
        |rng: &mut StdRng, bytes_max: usize| rng.random_range(1..=bytes_max / SECTOR) * SECTOR;
    let name = ["disk-0", "disk-0", "disk-1", "kernel"][rng.random_range(0..4usize)];
    let value = rng.random_range(0..4u8);
    let present = site.files.get(name).cloned().filter(|_| name != "kernel");
    match (present, rng.random_range(0..16u8)) {
        (_, 0) if name != "disk-0" => site.replace(name, None),
        (None, _) | (_, 1) => site.replace(name, Some(vec![value; sectors(rng, 4 * BLOCK)])),
        (Some(mut contents), 2) => {
            contents.truncate(sectors(rng, contents.len()));
            site.replace(name, Some(contents));
        }
        // This may grow the disk.
        _ => site.write(name, sectors(rng, 4 * BLOCK) - SECTOR, sectors(rng, BLOCK), value),
    }
}

fn run(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut site = Site::new(3 * BLOCK);
    site.journal_s = [8, 3600][seed as usize % 2];
    site.journal_bytes = [100 << 10, 1 << 20, 1 << 30][seed as usize % 3];
    let (mut model, mut receiver) = (BTreeMap::<u64, Files>::new(), None);
    for step in 0..40 {
        (0..rng.random_range(0..4u8)).for_each(|_| change(&mut site, &mut rng));
        let mut open = receiver.take().unwrap_or_else(|| site.open().unwrap());
        let point = site.cut(&open.base(0));
        let frames = site.offer(&mut open, &point);
        let outcome = rng.random_range(0..6u8);
        let sent = if outcome == 0 { rng.random_range(0..=frames.len()) } else { frames.len() };
        frames[..sent].iter().for_each(|pages| open.pages(pages).unwrap());
        if outcome == 0 {
            drop(open);
            // A power loss tears the log, which was never flushed.
            let log = File::options().write(true).open(site.path("staging")).unwrap();
            let bytes = log.metadata().unwrap().len();
            log.set_len(rng.random_range(bytes / 2..=bytes)).unwrap();
        } else {
            let before = model.insert(site.commit(&mut open).number, site.files.clone());
            assert!(before.is_none_or(|it| it == site.files), "seed {seed}, step {step}");
            if outcome > 1 {
                open.apply().unwrap();
                receiver = Some(open);
            } else {
                drop(open);
            }
        }
        let numbers = site.numbers();
        assert_eq!(numbers.last(), model.keys().next_back(), "seed {seed}, step {step}");
        if let Some(number) = numbers.get(rng.random_range(0..=numbers.len())) {
            assert!(
                site.copy(*number) == model[number],
                "seed {seed}, step {step}, point {number}"
            );
        }
    }
    drop(receiver);
    let numbers = site.numbers();
    if site.journal_s == 3600 && site.journal_bytes == 1 << 30 {
        assert!(numbers.iter().eq(model.keys()), "seed {seed}");
    }
    let journal = fs::read_dir(site.path("journal")).unwrap();
    let journal_bytes: u64 = journal.map(|it| it.unwrap().metadata().unwrap().len()).sum();
    assert!(journal_bytes <= site.journal_bytes, "seed {seed}");

    let number = numbers[rng.random_range(0..numbers.len())];
    site.generation += 1;
    assert!(read(&site.promote(number).unwrap()) == model[&number], "seed {seed}, point {number}");
}

#[test]
fn every_listed_point_matches_the_source() {
    match std::env::var("BELLWETHER_SEED") {
        Ok(seed) => run(seed.parse().unwrap()),
        Err(_) => (0..12).for_each(run),
    }
}
