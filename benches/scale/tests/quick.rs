//! Smoke test of the benchmark: a small group of real controllers under load from simulated hosts.

use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use serde_json::Value;

#[test]
fn three_controllers_carry_five_hosts_and_survive_the_loss_of_one() -> Result<()> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_bellwether-bench-scale"));
    command.args(["--only", "grpc", "--grpc", "5x50", "--quick", "--json"]);
    let output = command.stderr(Stdio::inherit()).output()?;
    assert!(output.status.success(), "the benchmark failed");
    let result: Value = serde_json::from_slice(&output.stdout)?;
    let cell = result["grpc"]["cells"].get(0).context("there is no cell")?;
    let number = |name: &str| cell[name].as_f64().with_context(|| format!("no {name} in {cell}"));
    for name in ["create_per_s", "start_per_s", "renewals_per_s", "recover_ms", "snapshot_bytes"] {
        assert!(number(name)? > 0.0, "{name} in {cell}");
    }
    // serde_json can change the last bit of a number that it parses.
    let per_vm = number("start_all_leader_cpu_ms")? / 50.0;
    assert!((number("start_leader_cpu_ms_per_vm")? - per_vm).abs() < 1e-9, "{cell}");
    assert_eq!(number("failover_hosts")?, 1.0);
    // The hosts have equal loads, but their numbers of VMs vary, because VMs have 512 MiB to 4 GiB and one or two
    // vCPUs.
    let lost = number("failover_vms")?;
    assert!((5.0..=15.0).contains(&lost), "50 VMs on 5 hosts were not spread evenly: {lost}");
    Ok(())
}
