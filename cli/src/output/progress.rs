//! Shows task progress: a spinner at a terminal, otherwise one line for each step.

use std::collections::BTreeMap;
use std::time::Duration;

use bellwether_proto::v1;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};

use super::table::task_outcome;
use super::{Output, escape};

/// A number that no task has, for progress that belongs to no task.
const NO_TASK: u64 = 0;

/// The last displayed state of a task.
struct Shown {
    step: String,
    bar: Option<ProgressBar>,
}

/// Shows tasks on standard error.
pub struct Progress {
    bars: Option<MultiProgress>,
    tasks: BTreeMap<u64, Shown>,
}

impl Progress {
    pub fn new(output: &Output) -> Self {
        let bars = if output.stderr_is_terminal() { Some(MultiProgress::new()) } else { None };
        Self { bars, tasks: BTreeMap::new() }
    }

    /// Shows a task's latest state if its step, or the reason that it waits, has changed. A spinner also shows the
    /// progress within a step.
    pub fn show(&mut self, task: &v1::Task) {
        let step = match (task_outcome(task), &self.bars) {
            ("running", _) if !task.wait_reason.is_empty() => {
                format!("waiting: {}", task.wait_reason)
            }
            ("running", Some(_)) => format!("{}{}", task.step, super::copied(task)),
            ("running", None) => task.step.clone(),
            (outcome, _) => outcome.to_owned(),
        };
        let shown = self.tasks.entry(task.id).or_insert_with(|| Shown {
            step: String::new(),
            bar: self.bars.as_ref().map(|bars| bars.add(bar())),
        });
        if shown.step == step {
            return;
        }
        let text = escape(&format!("{}: {step}", task_title(task)));
        match &shown.bar {
            Some(bar) if task.outcome != "running" => bar.finish_with_message(text),
            Some(bar) => bar.set_message(text),
            None => super::say(&format!("task {} {text}", task.id)),
        }
        shown.step = step;
    }

    /// Shows progress that does not belong to a task. There is one such line.
    pub fn show_text(&mut self, text: &str) {
        let text = escape(text);
        let shown = self.tasks.entry(NO_TASK).or_insert_with(|| Shown {
            step: String::new(),
            bar: self.bars.as_ref().map(|bars| bars.add(bar())),
        });
        if shown.step == text {
            return;
        }
        match &shown.bar {
            Some(bar) => bar.set_message(text.clone()),
            None => super::say(&text),
        }
        shown.step = text;
    }

    /// Removes the spinners from the terminal before the result is printed.
    pub fn finish(&mut self) {
        for shown in self.tasks.values().filter_map(|shown| shown.bar.as_ref()) {
            shown.finish_and_clear();
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.finish();
    }
}

fn bar() -> ProgressBar {
    let bar = ProgressBar::new_spinner();
    // The template is a constant; if it did not parse, the default would do as well.
    if let Ok(style) = ProgressStyle::with_template("{spinner} {msg} ({elapsed})") {
        bar.set_style(style);
    }
    bar.enable_steady_tick(Duration::from_millis(100));
    bar
}

pub fn task_title(task: &v1::Task) -> String {
    match task.vm_name.as_str() {
        "" => task.kind.clone(),
        vm => format!("{} {vm}", task.kind),
    }
}
