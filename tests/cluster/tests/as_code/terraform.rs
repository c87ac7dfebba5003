use std::fs;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::backup::{SOON, Subject};
use bellwether_cluster_tests::dr::{EAST, WEST};
use bellwether_cluster_tests::file_server::serve;

use super::{CMDLINE, Desk, at_a_desk, example, expect};

const APPLY: &str = "tofu apply -auto-approve";
const PLAN: &str = "tofu plan -detailed-exitcode";
const MAIN: &str = "main.tf";
const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl a@b\n";
const MORE: &str = r#"
resource "bellwether_replication" "web" {
  vms      = [bellwether_vm.web.id]
  site     = "west"
  settings = { rpo_ms = 2000 }
}
data "bellwether_nodes" "all" {}
data "bellwether_storages" "all" {}
data "bellwether_vm" "web" { name = bellwether_vm.web.name }
output "seen" {
  value = "${length(data.bellwether_nodes.all.nodes)} ${data.bellwether_storages.all.storages[0].name} ${data.bellwether_vm.web.disks[1].size_mib}"
}
"#;
const OTHER: &str = r#"
resource "bellwether_vm" "other" {
  name       = "other"
  pool       = bellwether_pool.shop.name
  memory_mib = 64
  disks      = [{ image = bellwether_image.debian.name }]
}
"#;
const PC: &str = r#"
resource "bellwether_vm" "pc" {
  name             = "pc"
  memory_mib       = 64
  machine          = "pc-1"
  machine_revision = 1
  boot_order       = ["cdrom", "disk"]
  oem_strings      = ["from-tofu"]
  monitor          = { command = "true", failures = 5 }
  disks            = [{ size_mib = 1, serial = "ROOT" }]
  delete_disks     = true
}
"#;

#[test]
fn with_servers_opentofu_manages_a_cluster() {
    at_a_desk("with_servers_opentofu_manages_a_cluster", async |desk| {
        install(desk).await?;
        desk.refuses_strangers(APPLY, 1).await?;
        desk.through_a_kill(
            EAST,
            desk.command(&format!("{APPLY} -target=bellwether_image.debian"))?,
            "1 added",
        )
        .await?;
        desk.through_a_kill(EAST, desk.command(APPLY)?, "4 added").await?;
        ensure!((desk.count("vm").await?, desk.count("disk").await?) == (1, 2));
        survives_operations(desk).await?;
        changes_in_place(desk).await?;
        leaves_ignored_attributes_alone(desk).await?;
        manages_the_machine(desk).await?;
        is_killed(desk).await?;
        replicates(desk).await?;

        desk.run("tofu plan -destroy", 0, "Destroying VM shop keeps its disks").await?;
        desk.edit(MAIN, "memory_mib = 64", "memory_mib = 64\ndelete_disks = true")?;
        desk.run(APPLY, 0, "0 destroyed").await?;
        let disks = desk.count("disk").await?;
        desk.run(
            "tofu destroy -auto-approve -target=bellwether_vm.web",
            0,
            "deletes the disks logs, web-0, web-data",
        )
        .await?;
        ensure!(desk.count("disk").await? == disks - 3);
        deletes_only_disks_that_the_plan_names(desk).await?;
        for disk in desk.east().bell("disk list").await?.as_array().into_iter().flatten() {
            desk.east()
                .bell(&format!("disk delete {} --yes", disk["name"].as_str().unwrap_or_default()))
                .await?;
        }
        desk.run("tofu destroy -auto-approve", 0, "3 destroyed").await.map(drop)
    });
}

async fn deletes_only_disks_that_the_plan_names(desk: &mut Desk) -> Result<()> {
    let (apply, disks) =
        (format!("{APPLY} -target=bellwether_vm.other"), desk.count("disk").await?);
    desk.edit(
        "other.tf",
        r#"name       = "other""#,
        "name = \"other\"\ndelete_disks = true\nos = \"linux\"",
    )?;
    desk.run(&apply, 0, "0 destroyed").await?;
    desk.run(&format!("{apply} -replace=bellwether_vm.other"), 0, "the plan did not name them")
        .await?;
    ensure!(desk.count("disk").await? == disks + 1);
    desk.edit("other.tf", r#"os = "linux""#, r#"os = "other""#)?;
    desk.run(&apply, 0, "deletes the disks other-1").await?;
    ensure!(desk.count("disk").await? == disks + 1);
    desk.run("tofu destroy -auto-approve -target=bellwether_vm.other", 0, "1 destroyed")
        .await
        .map(drop)
}

async fn is_unchanged(desk: &Desk) -> Result<()> {
    desk.run(PLAN, 0, "No changes").await.map(drop)
}

/// Installs the provider, and adapts the example to the test guest and to nodes that share a kernel.
async fn install(desk: &mut Desk) -> Result<()> {
    for number in 1..=3 {
        desk.pair.sites[EAST]
            .cluster
            .node(number)
            .add_agent_settings("download_allow = ['127.0.0.1/32']\n")?;
    }
    let (cluster, program) = (&desk.east().cluster, "terraform-provider-bellwether");
    let place = desk
        .home
        .join(".terraform.d/plugins/bellwether.local/bellwether/bellwether")
        .join(env!("CARGO_PKG_VERSION"))
        .join("linux_amd64");
    fs::create_dir_all(&place)?;
    fs::copy(cluster.binaries().bell.with_file_name(program), place.join(program))?;
    fs::write(desk.home.join(".ssh/id_ed25519.pub"), KEY)?;
    fs::write(
        desk.home.join("terraform.tfvars"),
        format!("image_url = \"{}/debian.raw\"", serve(&desk.home)?),
    )?;
    fs::write(desk.home.join(MAIN), example("terraform", "## Example")?)?;
    desk.edit(
        MAIN,
        "2048",
        &format!("64\nkernel = {:?}\ncmdline = {CMDLINE:?}", cluster.guest("any")?.kernel),
    )?;
    desk.edit(MAIN, "10240", "8")?;
    desk.edit(MAIN, r#""nat""#, "\"bridge\"\nbridge = \"br0\"")?;
    desk.run("tofu init", 0, "initialized").await.map(drop)
}

async fn survives_operations(desk: &mut Desk) -> Result<()> {
    let web = Subject::restored(desk.east(), "web").await?;
    web.writes().await?;
    desk.pair.crash_host(&web).await?;
    // A restore copies a kernel that no VM uses.
    desk.east().create_with("reader", &[]).await?;
    for lines in [
        &["vm migrate web", "backup create web"][..],
        &["vm stop web --yes", "backup restore web --latest --replace --start"],
        &[
            "vm stop web --yes",
            "vm delete web --yes",
            "backup restore web --latest --start",
            "pool add shop web",
        ],
    ] {
        for line in lines {
            desk.east().bell(line).await?;
        }
        is_unchanged(desk).await?;
    }
    desk.east().bell("vm delete reader --yes").await.map(drop)
}

async fn changes_in_place(desk: &Desk) -> Result<()> {
    desk.east().bell("vm set web --name stray --tag owner=kim").await?;
    desk.run(PLAN, 2, r#""owner" = "kim" -> null"#).await?;
    desk.edit(MAIN, "size_mib = 8", "size_mib = 4")?;
    desk.run(PLAN, 1, "cannot shrink").await?;
    desk.edit(MAIN, "size_mib = 4 }", r#"size_mib = 12 }, { name = "logs", size_mib = 1 }"#)?;
    desk.edit(MAIN, "vms = 2", "vms = 1")?;
    desk.run(APPLY, 0, "0 added, 2 changed, 0 destroyed").await?;
    is_unchanged(desk).await?;
    for address in ["vm.web", "image.debian", "network.shop", "pool.shop", "backup_policy.nightly"]
    {
        let name = address.split('.').nth(1).unwrap_or_default();
        desk.run(&format!("tofu state rm bellwether_{address}"), 0, "").await?;
        desk.run(&format!("tofu import bellwether_{address} {name}"), 0, "").await?;
    }
    desk.run(APPLY, 0, "changed, 0 destroyed").await?;
    desk.edit(MAIN, r#""admin""#, r#""root""#)?;
    desk.run(PLAN, 2, "must be replaced").await?;
    desk.edit(MAIN, r#""root""#, r#""admin""#)?;
    is_unchanged(desk).await
}

async fn leaves_ignored_attributes_alone(desk: &Desk) -> Result<()> {
    let (east, original) = (desk.east(), fs::read_to_string(desk.home.join(MAIN))?);
    let ignoring = |line: &str, names: &str| {
        desk.edit(MAIN, line, &format!("{line}\nlifecycle {{ ignore_changes = [{names}] }}"))
    };
    ignoring("memory_mib = 64", "disks, nics, state")?;
    ignoring("quota    = { vms = 1 }", "description")?;
    for line in [
        "vm stop web --yes",
        "vm disk add web name=extra,size=1M",
        "pool set shop --description kept",
    ] {
        east.bell(line).await?;
    }
    desk.edit(MAIN, r#"tier = "web""#, r#"tier = "shop""#)?;
    desk.edit(MAIN, "vms = 1", "vms = 3")?;
    desk.run(APPLY, 0, "0 added, 2 changed, 0 destroyed").await?;
    let web = east.cluster.admin().vm("web").await?;
    ensure!(web.tags["tier"] == "shop" && web.desired == "stopped", "{web:?}");
    ensure!(web.managed_disks.values().any(|name| name == "extra"), "{web:?}");
    ensure!(east.bell("pool show shop").await?["description"] == "kept");

    east.bell("vm disk remove web extra").await?;
    east.bell("disk delete extra --yes").await?;
    desk.edit(MAIN, r#"tier = "shop""#, r#"tier = "front""#)?;
    let log = "provider.log";
    let mut apply = desk.command(APPLY)?;
    apply.env("TF_LOG", "debug").env("TF_LOG_PATH", log);
    expect(&mut apply, 0, "0 added, 1 changed, 0 destroyed").await?;
    let log = fs::read_to_string(desk.home.join(log))?;
    ensure!(log.contains("plugin exited") && !log.contains("failed to exit gracefully"), "{log}");

    fs::write(desk.home.join(MAIN), original)?;
    desk.run(APPLY, 0, "0 added, 2 changed, 0 destroyed").await?;
    is_unchanged(desk).await
}

async fn manages_the_machine(desk: &Desk) -> Result<()> {
    fs::write(desk.home.join("pc.tf"), PC)?;
    desk.run(APPLY, 0, "1 added, 0 changed").await?;
    is_unchanged(desk).await?;
    desk.east().bell("vm set pc --machine pc-1.2 --boot-order disk --oem-string stray").await?;
    let plan = desk.run(PLAN, 2, "machine_revision = 2 -> 1").await?;
    ensure!(plan.contains("boot_order") && plan.contains("stray"), "{plan}");
    desk.run(APPLY, 0, "0 added, 1 changed, 0 destroyed").await?;
    let spec = desk.east().cluster.admin().vm("pc").await?.spec.unwrap_or_default();
    ensure!(spec.machine_revision == 1 && spec.oem_strings == ["from-tofu"], "{spec:?}");
    ensure!(spec.hardware.is_some_and(|it| it.boot_order == ["cdrom", "disk"]));

    desk.run("tofu state rm bellwether_vm.pc", 0, "").await?;
    desk.run("tofu import bellwether_vm.pc pc", 0, "").await?;
    desk.run("tofu state show bellwether_vm.pc", 0, r#"machine = "pc-1""#).await?;
    desk.run(APPLY, 0, "0 added, 1 changed, 0 destroyed").await?;
    is_unchanged(desk).await?;
    fs::remove_file(desk.home.join("pc.tf"))?;
    desk.run(APPLY, 0, "1 destroyed").await.map(drop)
}

async fn is_killed(desk: &Desk) -> Result<()> {
    fs::write(desk.home.join("other.tf"), OTHER)?;
    let disks = desk.count("disk").await?;
    desk.run(APPLY, 1, "quota").await?;
    desk.edit(MAIN, "vms = 1", "vms = 2")?;
    let hold = desk.east().cluster.failpoints()?.hold("task.begun")?;
    let mut tofu = desk.command(APPLY)?.stdout(std::process::Stdio::null()).spawn()?;
    hold.wait_reached(SOON).await?;
    tofu.kill().await?;
    drop(hold);
    desk.east().cluster.admin().settled("other", &["stopped"], SOON).await?;
    desk.run(APPLY, 1, "import it with the ID").await?;
    desk.run("tofu import bellwether_vm.other other", 0, "").await?;
    desk.run(APPLY, 0, "0 added").await?;
    ensure!((desk.count("vm").await?, desk.count("disk").await?) == (2, disks + 1));
    Ok(())
}

async fn replicates(desk: &Desk) -> Result<()> {
    desk.pair.sites[WEST].bell("network create shop --kind bridge --bridge br0").await?;
    fs::write(desk.home.join("more.tf"), MORE)?;
    desk.run(APPLY, 0, r#"seen = "3 default 12""#).await?;
    desk.edit("more.tf", "2000", "3000")?;
    desk.edit(MAIN, r#"name       = "web""#, r#"name = "shop""#)?;
    desk.run(APPLY, 0, "0 added, 2 changed, 0 destroyed").await?;
    leaves_an_ignored_pause_alone(desk).await?;
    for (line, owner) in [("dr switchover shop", EAST), ("dr failback shop", WEST)] {
        desk.pair.state(owner, "shop", &["replicating"]).await?;
        desk.east().bell(line).await?;
        is_unchanged(desk).await?;
        if owner == EAST {
            desk.edit(MAIN, "state      = \"running", "state = \"paused")?;
            desk.run(APPLY, 1, "belongs to the other site").await?;
            desk.edit(MAIN, "paused", "running")?;
        }
    }
    fs::remove_file(desk.home.join("more.tf"))?;
    desk.run(APPLY, 0, "1 destroyed").await.map(drop)
}

async fn leaves_an_ignored_pause_alone(desk: &Desk) -> Result<()> {
    desk.pair.state(EAST, "shop", &["replicating"]).await?;
    desk.east().bell("replication pause shop").await?;
    let ignoring = "4000 }\npaused = false\nlifecycle { ignore_changes = [paused] }";
    desk.edit("more.tf", "3000 }", ignoring)?;
    desk.run(APPLY, 0, "0 added, 1 changed, 0 destroyed").await?;
    let now = desk.pair.state(EAST, "shop", &["paused"]).await?;
    ensure!(now.settings.as_ref().and_then(|it| it.rpo_ms) == Some(4000), "{now:?}");
    desk.east().bell("replication resume shop").await.map(drop)
}
