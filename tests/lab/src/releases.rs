//! Switches the programs of a host between release 0.1 and this one, for `cargo xtask upgrade-test`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::cluster::{any_well, retry};
use crate::lab::{Lab, STORAGE};

/// The directory on each lab host that holds `released/` and `current/`, the programs of the two releases. It exists
/// only if `tests/lab/hosts/layer.sh` was given the released programs.
const RELEASES: &str = "/usr/lib/lab/releases";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

/// Makes all nodes start with the programs of the old release, including `bell`, if the hosts have those programs.
/// Returns whether the hosts have them.
pub fn begin_with_released(lab: &Lab) -> Result<bool> {
    if lab.exec(STORAGE, &["test", "-d", RELEASES], "", COMMAND_TIMEOUT)?.code != 0 {
        return Ok(false);
    }
    let link = format!("ln -sf {RELEASES}/released/* /usr/bin");
    let begin = |node: &String| lab.exec_ok(node, &["sh", "-c", &link], COMMAND_TIMEOUT).map(drop);
    lab.nodes().iter().try_for_each(begin).map(|()| true)
}

/// Replaces a daemon and restarts it, as its package does. Replacing the agent also switches the VMM, because an agent
/// runs the VMM that is in the same directory as its own executable.
pub fn install(lab: &Lab, release: &str, daemon: &str, host: &str) -> Result<()> {
    let unit = format!("bellwether-{daemon}");
    let script = format!(
        "test -d {RELEASES} && ln -sf {RELEASES}/{release}/{unit} /usr/bin && systemctl restart {unit}"
    );
    let installed = lab.exec_ok(host, &["sh", "-c", &script], COMMAND_TIMEOUT);
    installed.map(drop).context("this step needs the lab of `cargo xtask upgrade-test`")
}

/// Waits until the cluster has this version, and all controllers follow its leader.
pub fn await_version(lab: &mut Lab, version: u64, limit: Duration) -> Result<()> {
    let host = any_well(lab)?;
    retry(&format!("cluster version {version}"), limit, || {
        let status = ask(lab, &host, &["cluster", "status"])?;
        let follows = |it: &Value| it["silent"] == false && it["matched"] == status["last_applied"];
        let controllers = status["controllers"].as_array().context("no controllers")?;
        ensure!(
            status["cluster_version"] == version && controllers.iter().all(follows),
            "{status}"
        );
        Ok(Some(()))
    })
}

pub fn await_capability(lab: &mut Lab, node: &str, name: &str, limit: Duration) -> Result<()> {
    let host = any_well(lab)?;
    retry(&format!("{node} to report {name}"), limit, || {
        let shown = ask(lab, &host, &["node", "show", node])?;
        Ok(shown["capabilities"]
            .as_array()
            .is_some_and(|all| all.contains(&name.into()))
            .then_some(()))
    })
}

/// Runs the current `bell`, for fields that the released one does not show.
fn ask(lab: &Lab, host: &str, words: &[&str]) -> Result<Value> {
    let bell = format!("{RELEASES}/current/bell");
    let argv = [&[&bell, "-o", "json"], words].concat();
    Ok(serde_json::from_str(&lab.exec_ok(host, &argv, COMMAND_TIMEOUT)?)?)
}
