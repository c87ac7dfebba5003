//! Runs this crate's scenario files, checks their expectations and logs, and re-records the logs on request.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use bellwether_input::{has_extension, read_text};
use bellwether_simulation::script::{Played, Script, with_log};
use serde_json::json;

/// Runs the named scenario files or, if none are named, all those in `simulation/golden`. Returns true if all passed.
pub fn run(names: &[String], bless: bool, as_json: bool) -> Result<bool> {
    let paths = chosen(names, "golden")?;
    let mut results = Vec::new();
    for path in &paths {
        let text = read_text(path).with_context(|| format!("read {}", path.display()))?;
        let script = Script::parse(&text).with_context(|| path.display().to_string())?;
        // With `--bless`, run the scenario without the log that its file has recorded. If that log came from release
        // 0.1, `play` would adapt the scenario to match that release.
        let played =
            if bless { Script { recorded: None, ..script.clone() }.play() } else { script.play() };
        let blessed = bless && write_log(path, &text, &played)?;
        if !as_json {
            print(path, &script, &played, blessed);
        }
        let missing = script.recorded.is_none() && !bless;
        let held = if bless {
            played.broken.is_none() && played.unmet.is_empty()
        } else {
            played.held() && !missing
        };
        if missing && !as_json {
            println!("  no log is recorded; run `cargo xtask sim --bless` to record it");
        }
        results.push((path.clone(), played, held));
    }
    let failed = results.iter().filter(|(.., held)| !held).count();
    if as_json {
        println!("{}", summary(&results))
    } else {
        println!("{} scenarios, {failed} failed", results.len())
    }
    Ok(failed == 0)
}

/// The named files or, if none is named, all scenario files in the given subdirectory of `simulation/`.
pub fn chosen(names: &[String], directory: &str) -> Result<Vec<PathBuf>> {
    if !names.is_empty() {
        return Ok(names.iter().map(PathBuf::from).collect());
    }
    let entries = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(directory))
        .with_context(|| format!("read simulation/{directory}"))?;
    let mut paths: Vec<PathBuf> =
        entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    paths.retain(|path| has_extension(path, "scenario"));
    paths.sort();
    if paths.is_empty() {
        bail!("there is no scenario in simulation/{directory}")
    } else {
        Ok(paths)
    }
}

/// Writes a run's log into its scenario file, unless an expectation failed.
fn write_log(path: &Path, text: &str, played: &Played) -> Result<bool> {
    if played.broken.is_some() || !played.unmet.is_empty() {
        return Ok(false);
    }
    let written = with_log(text, &played.log);
    if written != text {
        fs::write(path, &written).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(written != text)
}

fn print(path: &Path, script: &Script, played: &Played, blessed: bool) {
    let name = path.file_stem().unwrap_or_default().to_string_lossy();
    let bad = played.broken.is_some() || !played.unmet.is_empty();
    if !bad && played.differs.is_none() && !blessed {
        return;
    }
    println!("{name}: {}", script.title);
    if let Some(broken) = &played.broken {
        println!("  BROKEN {broken}");
    }
    for unmet in &played.unmet {
        println!("  line {}: `{}`: {}", unmet.line, unmet.expected, unmet.seen);
    }
    match (&played.differs, blessed) {
        (_, true) => println!("  log re-recorded"),
        (Some(differs), false) => {
            let line = |line: &Option<String>| line.clone().unwrap_or_else(|| "(nothing)".into());
            println!("  line {}: the log differs", differs.line);
            println!("    recorded {}", line(&differs.recorded));
            println!("    now      {}", line(&differs.now));
        }
        (None, false) => {}
    }
    if bad {
        played.log.iter().for_each(|line| println!("    {line}"));
    }
}

fn summary(results: &[(PathBuf, Played, bool)]) -> serde_json::Value {
    let row = |(path, played, held): &(PathBuf, Played, bool)| {
        let unmet: Vec<_> = played
            .unmet
            .iter()
            .map(|it| json!({ "line": it.line, "expected": it.expected, "seen": it.seen }))
            .collect();
        json!({
            "file": path.display().to_string(),
            "held": held,
            "broken": played.broken,
            "unmet": unmet,
            "differs_at_line": played.differs.as_ref().map(|it| it.line),
        })
    };
    json!({ "scenarios": results.iter().map(row).collect::<Vec<_>>() })
}
