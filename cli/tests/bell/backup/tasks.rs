//! Following, cancelling and detaching work that has a task, with a prune as the example.

use bellwether_proto::v1::*;
use serde_json::json;
use tonic::{Code, Status};

use super::{done, expect, interrupt, mock, start, step};

fn begun() -> BackupProgress {
    BackupProgress { task: 7, ..step("pruning") }
}

fn ended(outcome: &str, backup: Option<BackupProgress>) -> TaskProgress {
    let task =
        Task { id: 7, operation: "prune".into(), outcome: outcome.into(), ..Default::default() };
    TaskProgress { task: Some(task), backup, ..Default::default() }
}

#[test]
fn a_broken_stream_ends_with_the_outcome_of_its_task() {
    let (lab, state) = mock::serve();
    state.lock().progress = vec![Ok(begun()), Err(Status::aborted("the leader changed"))];
    expect(&lab.bell("backup prune"), 4, "the leader changed");
    state.lock().result = Some(ended("done", Some(done(vec![]))));
    let ran = lab.bell("backup prune");
    expect(&ran, 0, "task 7 pruning: 50 %");
    expect(&ran, 0, "0 backups deleted");
    assert!(state.lock().last::<PruneBackupsRequest>().keep_running);
    let error_code = Code::NotFound as u32;
    state.lock().result = Some(TaskProgress { error_code, ..ended("failed", None) });
    expect(&lab.bell("backup prune"), 3, "cannot prune the backups");
}

#[test]
fn ctrl_c_cancels_the_task_or_says_why_not() {
    let (lab, state) = mock::serve();
    let interrupted = || interrupt(start(lab.command("backup prune"), "task 7"));
    let mut cancelled = ended("failed", None);
    cancelled.task.as_mut().unwrap().cancelled = true;
    state.lock().progress = vec![Ok(begun())];
    state.lock().result = Some(cancelled);
    expect(&interrupted(), 1, "cancelled");
    // The two requests are `CancelTask` and `WatchTask`.
    assert_eq!(state.lock().requests::<TaskRequest>().len(), 2);
    expect(&lab.bell("backup prune --timeout 2s"), 6, "timed out, which cancels it");
    expect(&lab.bell("task wait 7"), 1, "task 7 did not complete");

    state.lock().is_committed = true;
    state.lock().result = Some(ended("running", None));
    let ran = interrupted();
    for text in ["task 7 continues", "too late", "bell task wait 7"] {
        expect(&ran, 6, text);
    }
}

#[test]
fn detached_work_is_picked_up_by_task_wait() {
    let (lab, state) = mock::serve();
    state.lock().progress = vec![Ok(BackupProgress { done: true, ..begun() })];
    let ran = lab.bell("backup prune --detach");
    expect(&ran, 0, "`bell task cancel 7`");
    assert_eq!(ran.stdout, "7\n");
    assert!(state.lock().last::<PruneBackupsRequest>().detach);
    assert_eq!(lab.bell("backup prune --detach -o json").json(), json!({ "task_id": 7 }));

    state.lock().result = Some(ended("done", Some(done(vec![Backup::default()]))));
    expect(&lab.bell("task wait 7"), 0, "1 backup deleted");
    let json = lab.bell("task wait 7 -o json").json();
    assert!(json["task"]["operation"] == "prune" && json["result"]["backup_count"] == 1, "{json}");
}

#[test]
fn multi_step_commands_refuse_to_detach() {
    let (lab, _) = mock::serve();
    for line in [
        "vm disk add a image=debian",
        "vm export a --to a.ova",
        "image import a.raw --name a",
        "apply -f a.toml",
        "--wait backup prune",
    ] {
        let ran = lab.bell(&format!("{line} --detach"));
        assert!(ran.code == 2 && ran.stderr.contains("--detach"), "{line}: {ran:?}");
    }
}
