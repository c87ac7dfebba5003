//! `cargo xtask fuzz`: builds the fuzz targets with coverage counters, runs them, and updates their corpus.

#[path = "../../tests/fuzz/src/pack.rs"]
mod pack;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::command::{Profile, cargo, root, run};

const PROGRAM: &str = "bellwether-fuzz";
/// The size limit of one target's committed corpus.
const CORPUS_BYTES_MAX: usize = 200_000;

/// Fuzz the parsers that guests, disks and backup repositories can feed.
///
/// Runs each target under libFuzzer, and then replaces its file in tests/fuzz/corpus with a small set of inputs that
/// has the same coverage. Needs a C++ compiler, and a real /dev/kvm for the devices. See docs/dev/fuzzing.md.
#[derive(clap::Args)]
pub struct Args {
    /// The name of a file in tests/fuzz/corpus [default: all, one after the other]
    target: Option<String>,
    /// Run each target for this many minutes; 0 only updates the corpus
    #[arg(long, value_name = "N", default_value_t = 10)]
    minutes: u32,
    /// Keep each target's inputs in a directory below this one [default: target/debug/fuzz]
    #[arg(long, value_name = "DIRECTORY")]
    inputs: Option<PathBuf>,
    /// Only run the target on this input
    #[arg(long, value_name = "FILE", requires = "target", conflicts_with_all = ["minutes", "inputs"])]
    replay: Option<PathBuf>,
}

pub fn run_command(args: &Args) -> Result<()> {
    let corpora = files(&root().join("tests/fuzz/corpus"))?;
    let names = corpora.iter().filter_map(|path| path.file_name()?.to_str());
    let mut targets: Vec<&str> = names.collect();
    if let Some(target) = args.target.as_deref() {
        ensure!(
            targets.contains(&target),
            "no fuzz target `{target}`; use one of {}",
            targets.join(", ")
        );
        targets = vec![target];
    }
    build()?;
    if let Some(input) = &args.replay {
        return run(fuzzer(targets[0]).arg(input));
    }
    let inputs = args.inputs.clone().unwrap_or_else(|| Profile::Dev.directory().join("fuzz"));
    let mut failed = Vec::new();
    for target in targets {
        if let Err(error) = fuzz(target, &inputs, args.minutes) {
            eprintln!("error: {error:#}");
            failed.push(target);
        }
    }
    if !failed.is_empty() {
        bail!("fuzzing failed for {}; repeat a failing input with --replay", failed.join(", "));
    }
    Ok(())
}

fn build() -> Result<()> {
    let mut build = cargo(&["build", "--locked", "--workspace", "--bin", PROGRAM]);
    build.args(["--features", "bellwether-fuzz/libfuzzer"]);
    run(build.env("RUSTC_WORKSPACE_WRAPPER", root().join("tests/fuzz/instrument.sh")))
}

fn fuzzer(target: &str) -> Command {
    let mut command = Command::new(Profile::Dev.directory().join(PROGRAM));
    command.env("BELLWETHER_FUZZ_TARGET", target);
    command.args(["-timeout=120", &format!("-max_len={}", pack::INPUT_BYTES_MAX)]);
    command
}

fn fuzz(target: &str, home: &Path, minutes: u32) -> Result<()> {
    let (inputs, kept) = (home.join(target), home.join(format!("{target}.kept")));
    let _may_be_absent = fs::remove_dir_all(&kept);
    for directory in [&inputs, &kept] {
        fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
    }
    let corpus = root().join("tests/fuzz/corpus").join(target);
    let packed = fs::read(&corpus)?;
    let unpacked =
        pack::unpack(&packed).with_context(|| format!("{} is truncated", corpus.display()))?;
    for (index, input) in unpacked.iter().enumerate() {
        fs::write(inputs.join(format!("corpus-{index}")), input)?;
    }
    let failures = format!("-artifact_prefix={}-", inputs.display());
    if minutes > 0 {
        let time = format!("-max_total_time={}", u64::from(minutes) * 60);
        let mut fuzzer = fuzzer(target);
        fuzzer.env("BELLWETHER_FUZZ_SEEDS", &inputs);
        run(fuzzer
            .args([&time, &failures, "-len_control=10", "-print_final_stats=1"])
            .arg(&inputs))?;
    }
    // Keep an input only if it covers a new edge of the control flow, regardless of how often it takes each edge.
    run(fuzzer(target)
        .args(["-set_cover_merge=1", "-use_counters=0", &failures])
        .args([&kept, &inputs]))?;
    let kept = files(&kept)?.iter().map(fs::read).collect::<Result<Vec<_>, _>>()?;
    let (found, kept) = (kept.len(), shortest(kept));
    eprintln!("{target}: the corpus has {} of the {found} inputs that add coverage", kept.len());
    fs::write(&corpus, pack::pack(&kept)).with_context(|| format!("write {}", corpus.display()))
}

/// Keeps the shortest inputs, up to a total of `CORPUS_BYTES_MAX`.
fn shortest(mut inputs: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    inputs.sort_by(|a, b| (a.len(), a).cmp(&(b.len(), b)));
    let mut bytes = 0;
    inputs.retain(|input| {
        bytes += input.len();
        bytes <= CORPUS_BYTES_MAX
    });
    inputs
}

fn files(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries =
        fs::read_dir(directory).with_context(|| format!("read {}", directory.display()))?;
    let mut files = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_corpus_keeps_the_shortest_inputs() {
        let kept = shortest((0..60).rev().map(|index| vec![7; index * 150]).collect());
        let packed = pack::pack(&kept);
        assert_eq!((kept.len(), kept[1].len()), (52, 150));
        assert_eq!(pack::unpack(&packed).unwrap(), kept);
        assert_eq!(pack::unpack(&packed[..packed.len() - 1]), None);
    }
}
