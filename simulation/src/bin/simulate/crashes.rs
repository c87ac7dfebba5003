//! `--crashes`: tests scenario files and each kind of task by injecting a crash at each step. Prints the results.

use std::path::Path;

use anyhow::{Context, Result, anyhow};
use bellwether_simulation::crashes::{Sweep, cases, sweep};
use bellwether_simulation::script::Script;

/// Returns whether all runs passed. Each argument selects the cases whose names begin with it, or else names a file.
pub fn run(arguments: &[String]) -> Result<bool> {
    let mut cases = cases();
    let is_file = |it: &&String| !cases.iter().any(|case| case.name.starts_with(it.as_str()));
    let files = Vec::from_iter(arguments.iter().filter(is_file).cloned());
    let mut paths = crate::golden::chosen(&files, "crashes")?;
    if !arguments.is_empty() {
        cases.retain(|case| arguments.iter().any(|it| case.name.starts_with(it.as_str())));
        paths.retain(|_| !files.is_empty());
    }
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for path in &paths {
            threads.push((path.display().to_string(), scope.spawn(move || sweep_file(path))));
        }
        for case in &cases {
            threads.push((case.name.clone(), scope.spawn(move || Ok(case.sweep()))));
        }
        let mut held = true;
        for (name, thread) in threads {
            let result = thread.join().map_err(|_| anyhow!("{name} panicked"))??;
            print(&name, &result);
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

fn print(argument: &str, result: &Sweep) {
    let file = argument.strip_suffix(".scenario").and_then(|it| it.rsplit('/').next());
    let name = file.unwrap_or(argument);
    let steps = Vec::from_iter(result.steps.iter().map(|step| step.name.as_str()));
    println!("{name}: {} runs, at {}", result.runs, steps.join(", "));
    let Some(first) = result.failures.first() else { return };
    result.failures.iter().for_each(|failure| println!("  BROKEN {}", failure.what));
    println!("\ndecision log of the first:");
    first.log.iter().for_each(|line| println!("  {line}"));
    println!("\nreplay: cargo xtask sim --crashes {argument}\n");
}
