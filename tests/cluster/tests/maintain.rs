//! `bell cluster maintain` on three hosts. Each host's reboot command only creates a file. When the test sees that
//! file, it restarts the node.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::{Cluster, Options, wait_for};

const SOON: Duration = Duration::from_secs(90);
const REFUSED: i32 = 1;
const CONFLICT: i32 = 4;

#[tokio::test]
async fn failed_maintenance_can_be_resumed_and_returns_the_vm_to_its_node() -> Result<()> {
    let mut cluster = Cluster::start(Options::patient(3)).await?;
    let watch = cluster.run(&cluster.guest("web")?).await?;
    let home = cluster.home_of("web").await?;
    let bell = cluster.bell().with_timeout(SOON);
    let words = ["cluster", "maintain", "--run", "upgrade", "--reboot"];
    let and = |more: &'static str| [&words[..], &[more]].concat();
    bell.refused(&and("--yes"), CONFLICT, &["node1", "no default reboot command"]).await?;

    for number in 1..=3 {
        configure(&mut cluster, number)?;
    }
    let planned = async || bell.json(&and("--dry-run")).await.map(Some);
    let plan = wait_for("the agents to offer the commands", SOON, planned).await?;
    ensure!(plan["hosts"][2]["leader"] == true && plan["downtime_ms"].as_u64() > Some(0), "{plan}");
    bell.refused(
        &["cluster", "maintain", "--run", "other", "--yes"],
        CONFLICT,
        &["it has: upgrade"],
    )
    .await?;

    let first = plan["hosts"][0]["node"].as_str().context("the plan has no hosts")?;
    bell.refused(&and("--yes"), REFUSED, &["no mirror", "exited with status 3", "--resume"])
        .await?;
    cluster.admin().node_is(first, "maintenance", SOON).await?;

    std::fs::write(cluster.root().join("mirror"), "")?;
    let resumed = bell.json(&["cluster", "maintain", "--resume", "--yes", "--no-wait"]).await?;
    let task = resumed["task_ids"][0].as_u64().context("no task")?;
    bell.refused(&and("--yes"), CONFLICT, &["a maintenance is under way"]).await?;
    for host in plan["hosts"].as_array().into_iter().flatten() {
        let number = cluster.number_of(host["node"].as_str().unwrap_or_default())?;
        play_host(&mut cluster, number).await?;
    }
    cluster.admin().task_done(task, SOON).await?;

    for node in cluster.nodes() {
        let runs = std::fs::read_to_string(node.dir().join("runs"))?.lines().count();
        ensure!(runs == 1 + usize::from(node.name == first), "{} ran it {runs} times", node.name);
        cluster.admin().node_is(&node.name, "online", SOON).await?;
    }
    ensure!(cluster.home_of("web").await? == home);
    watch.ticks_on(SOON).await?;
    watch.check()?;
    drop(watch);
    cluster.finish()
}

/// Configures a node's maintenance commands. `upgrade` fails unless the file `mirror` exists, and otherwise runs until
/// the file `upgraded` appears.
fn configure(cluster: &mut Cluster, number: usize) -> Result<()> {
    let root = cluster.root().display().to_string();
    let node = cluster.node(number);
    let dir = node.dir().display().to_string();
    let script = format!(
        "cd {dir}; echo >>runs; test -e {root}/mirror || {{ echo no mirror; exit 3; }}; touch upgrading; \
         until test -e upgraded; do sleep 0.05; done"
    );
    let commands = format!(
        "reboot_command = ['touch', '{dir}/rebooting']\n\
         [commands.upgrade]\nargv = ['sh', '-c', '{script}']\ntimeout_s = 90\n"
    );
    node.add_agent_settings(&commands)
}

/// Acts as the host during its maintenance: kills the agent while the upgrade command runs, and restarts the node when
/// the cluster requests a reboot.
async fn play_host(cluster: &mut Cluster, number: usize) -> Result<()> {
    let node = cluster.node(number);
    let dir = node.dir().to_owned();
    let appears = async |name: &str| {
        wait_for(&format!("the file {name}"), SOON, async || {
            Ok(dir.join(name).exists().then_some(()))
        })
        .await
    };
    appears("upgrading").await?;
    node.kill_agent();
    node.start_agent()?;
    std::fs::write(dir.join("upgraded"), "")?;
    appears("rebooting").await?;
    node.power_off();
    node.power_on()
}
