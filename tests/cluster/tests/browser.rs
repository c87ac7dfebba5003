//! Runs the browser tests of `web/tests` against three nodes. The tests power the nodes off and on through a socket.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use bellwether_cluster_tests::{Cluster, Options};
use bellwether_demo::boot_image;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::Command;

const IMAGE: &str = "test-guest";
const ECHO: &str = "typing-guest";

#[tokio::test(flavor = "multi_thread")]
async fn the_console_works_in_chromium() -> Result<()> {
    let mut cluster = Cluster::start(Options::patient(3)).await?;
    cluster.node(1).add_agent_settings("[commands.nothing]\nargv = ['true']\n")?;
    cluster.boot_image(IMAGE).await?;
    let echo = crate::screen::echo_disk(&cluster)?;
    cluster.bell().text(&["image", "import", &echo.to_string_lossy(), "--name", ECHO]).await?;
    run_script(cluster, "test").await
}

/// It also measures the first load, and takes the manual's pictures of the console.
#[tokio::test(flavor = "multi_thread")]
async fn the_console_copes_with_1000_vms() -> Result<()> {
    // Its network exists only to be shown, so the agents must not set it up on this machine.
    let cluster = Cluster::start(Options { manage_networks: false, ..Options::patient(3) }).await?;
    cluster.boot_image(IMAGE).await?;
    run_script(cluster, "many-vms").await
}

/// Runs a script of `web/package.json` against the cluster.
async fn run_script(mut cluster: Cluster, script: &str) -> Result<()> {
    let control = cluster.root().join("control.sock");
    let listener = UnixListener::bind(&control)?;
    let urls: Vec<String> = cluster.nodes().iter().map(|node| node.web_url()).collect();
    let mut npm = Command::new("npm");
    if cluster.is_emulated() {
        npm.env("BELLWETHER_KERNEL", &cluster.binaries().guest)
            .env("BELLWETHER_CMDLINE", boot_image::CMDLINE);
    }
    let mut npm = npm
        .args(["run", script])
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../web"))
        .env("BELLWETHER_URLS", urls.join(","))
        .env("BELLWETHER_PASSWORD", cluster.user("admin", "admin").await?)
        .env("BELLWETHER_IMAGE", IMAGE)
        .env("BELLWETHER_ECHO", ECHO)
        .env("BELLWETHER_BELL", &cluster.binaries().bell)
        .env("BELLWETHER_CONFIG", cluster.bell().config())
        .env("BELLWETHER_CONTROL", &control)
        .kill_on_drop(true)
        .spawn()
        .context("start npm")?;
    let status = loop {
        tokio::select! {
            status = npm.wait() => break status?,
            accepted = listener.accept() => obey(&mut cluster, accepted?.0).await?,
        }
    };
    ensure!(status.success(), "the browser tests failed");
    cluster.finish()
}

/// Executes one power command from the browser tests. Each connection carries one command.
async fn obey(cluster: &mut Cluster, stream: UnixStream) -> Result<()> {
    let (mut stream, mut line) = (BufReader::new(stream), String::new());
    stream.read_line(&mut line).await?;
    let (order, number) = line.trim().split_once(' ').context("an order has two words")?;
    let node = cluster.node(number.parse()?);
    match order {
        "power-off" => node.power_off(),
        "power-on" => node.power_on()?,
        "kill-controller" => node.kill_controller(),
        "start-controller" => node.start_controller()?,
        _ => bail!("unknown order `{order}`"),
    }
    Ok(stream.write_all(b"ok\n").await?)
}
