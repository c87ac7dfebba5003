//! The PowerShell module, in `pwsh`, against real guests, and the script for Hyper-V. The cases are in
//! `powershell/tests/`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{SOON, Site, Subject};
use bellwether_cluster_tests::{Options, tool};
use tokio::process::Command;

const SCRIPT_TIMEOUT: Duration = Duration::from_secs(300);

#[tokio::test]
async fn with_servers_the_powershell_module_manages_vms() -> Result<()> {
    let site = Site::start(Options::patient(2)).await?;
    let cluster = &site.cluster;
    let guests = [Subject::run(&site, "web-1").await?, Subject::run(&site, "web-2").await?];
    cluster.boot_image("guest").await?;
    let home = cluster.root().join("pwsh");
    std::fs::create_dir(&home)?;

    let mut pwsh = script("Module.Tests.ps1", &home)?;
    pwsh.args(["-Server", &cluster.nodes()[0].web_url()])
        .args(["-DeadServer", &cluster.spare_address(7444).to_string()])
        .args(["-Image", "guest", "-CaFile"])
        .arg(cluster.ca_file())
        .env("BELLWETHER_TOKEN", cluster.token("powershell", "admin").await?);
    if cluster.is_emulated() {
        pwsh.arg("-Kernel").arg(&cluster.binaries().guest);
    }
    pass(pwsh).await?;

    for guest in &guests {
        guest.watch.ticks_on(SOON).await?;
        ensure!(guest.watch.record().boots() == 1, "a guest was restarted");
    }
    drop(guests);
    site.finish().await
}

#[tokio::test]
async fn with_servers_the_export_script_describes_mocked_hyperv_vms() -> Result<()> {
    let home = tempfile::tempdir()?;
    pass(script("HyperV.Tests.ps1", home.path())?).await
}

fn script(name: &str, home: &Path) -> Result<Command> {
    let mut pwsh = Command::new(tool("pwsh")?);
    pwsh.args(["-NoProfile", "-NonInteractive", "-File"])
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../powershell/tests").join(name))
        .env("HOME", home)
        .env_remove("HTTPS_PROXY")
        .env_remove("https_proxy")
        .env("POWERSHELL_TELEMETRY_OPTOUT", "1")
        .env("POWERSHELL_UPDATECHECK", "Off")
        .kill_on_drop(true);
    Ok(pwsh)
}

async fn pass(mut pwsh: Command) -> Result<()> {
    let output = tokio::time::timeout(SCRIPT_TIMEOUT, pwsh.output())
        .await
        .context("the script did not end in time")??;
    let (out, err) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.success() && out.contains("ok: "), "the script failed:\n{out}{err}");
    Ok(())
}
