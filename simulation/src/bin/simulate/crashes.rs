//! `--crashes`: runs scenario files with a crash at each step, and prints the steps and the failures.

use std::path::Path;

use anyhow::{Context, Result, anyhow};
use bellwether_simulation::crashes::{Sweep, sweep};
use bellwether_simulation::script::Script;

/// Returns whether all runs held.
pub fn run(files: &[String]) -> Result<bool> {
    let paths = crate::golden::chosen(files, "crashes")?;
    std::thread::scope(|scope| {
        let threads =
            Vec::from_iter(paths.iter().map(|path| scope.spawn(move || sweep_file(path))));
        let mut held = true;
        for (path, thread) in paths.iter().zip(threads) {
            let result = thread.join().map_err(|_| anyhow!("{} panicked", path.display()))??;
            print(path, &result);
            held &= result.failures.is_empty();
        }
        Ok(held)
    })
}

fn sweep_file(path: &Path) -> Result<Sweep> {
    let read = || format!("read {}", path.display());
    let text = bellwether_input::read_text(path).with_context(read)?;
    Ok(sweep(&Script::parse(&text).with_context(read)?))
}

fn print(path: &Path, result: &Sweep) {
    let name = path.file_stem().unwrap_or_default().to_string_lossy();
    let steps = Vec::from_iter(result.steps.iter().map(|step| step.name.as_str()));
    println!("{name}: {} runs, at {}", result.runs, steps.join(", "));
    let Some(first) = result.failures.first() else { return };
    result.failures.iter().for_each(|failure| println!("  BROKEN {}", failure.what));
    println!("\ndecision log of the first:");
    first.log.iter().for_each(|line| println!("  {line}"));
    println!("\nreplay: cargo xtask sim --crashes {}\n", path.display());
}
