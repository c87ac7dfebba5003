//! `bell apply` on a real cluster.

use bellwether_cluster_tests::{Cluster, Options};
use bellwether_demo::boot_image::CMDLINE;
use serde_json::Value;

const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl a@b\n";

const FIRST: &str = r#"
[[networks]]
name = "office"
kind = "bridge"
bridge = "br-office"
firewall = ["in,accept,tcp,port=22"]

[[vms]]
name = "web"
image = "guest"
memory = "64M"
start_after = ["db"]
tags = { tier = "web", old = "" }
restarts = "3/10m"
preferred_owners = ["node1"]
disks = [{ size = "8M", name = "web-data" }]

[[vms]]
name = "db"
image = "guest"
memory = "64M"
state = "running"

[[backup_policies]]
name = "nightly"
vms = ["web", "db"]
schedule = "@daily"
keep = { daily = 7 }
"#;

const SECOND: &str = r#"
[[vms]]
name = "web"
image = "guest"
memory = "96M"
disk_size = "32M"
tags = { tier = "shop" }
disks = [{ name = "web-data", iops = 100 }, { size = "4M" }]

[[vms]]
name = "db"
image = "guest"
memory = "128M"

[[networks]]
name = "office"
state = "absent"

[[backup_policies]]
name = "nightly"
state = "absent"
"#;

fn titles(result: &Value) -> Vec<String> {
    let title =
        |it: &Value| ["action", "name"].map(|key| it[key].as_str().unwrap_or("?")).join(" ");
    result["changes"].as_array().into_iter().flatten().map(title).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn apply_is_idempotent_and_applies_edits() -> anyhow::Result<()> {
    let cluster = Cluster::start(Options::patient(1)).await?;
    cluster.boot_image("guest").await?;
    let bell = cluster.bell();
    let at = |name: &str| cluster.root().join(name).display().to_string();
    let (file, key, repository) = (at("site.toml"), at("key"), at("repository"));
    std::fs::create_dir(&repository)?;
    bell.text(&["backup", "key", "generate", &key]).await?;
    bell.text(&["backup", "repo", "add", "nas", "--path", &repository, "--key-file", &key]).await?;
    let apply = ["apply", "-f", &file];
    // The emulated KVM cannot boot the image's firmware.
    let mut db = "name = \"db\"".to_owned();
    if cluster.is_emulated() {
        db += &format!("\nkernel = {:?}\ncmdline = {CMDLINE:?}", cluster.binaries().guest);
    }
    let [first, second] = [FIRST, SECOND].map(|text| text.replace("name = \"db\"", &db));

    std::fs::write(
        &file,
        first.replace("restarts =", "nics = [{ network = \"ofice\" }]\nrestarts ="),
    )?;
    bell.refused(&apply, 3, &["VM web", "no network `ofice`"]).await?;
    std::fs::write(&file, &first)?;
    let planned = bell.json(&["apply", "-f", &file, "--dry-run"]).await?;
    let expected =
        ["create office", "change office", "create db", "create web", "start db", "create nightly"];
    assert_eq!(titles(&planned), expected);
    assert_eq!(bell.json(&["network", "list"]).await?, serde_json::json!([]));
    assert_eq!(titles(&bell.json(&apply).await?), expected);
    assert_eq!(cluster.admin().vm("db").await?.desired, "running");
    assert_eq!(bell.json(&apply).await?["changes"], serde_json::json!([]));

    std::fs::write(at("id.pub"), KEY)?;
    let with_key = "cloud_init = { ssh_key_files = [\"id.pub\"] }\nrestarts =";
    std::fs::write(&file, first.replace("restarts =", with_key))?;
    let answer = bell.run(&apply).await?;
    assert!(
        answer.err.contains("VM web: ignoring `cloud_init.ssh_key_files`, `image`"),
        "{answer:?}"
    );
    assert!(answer.out.contains("except perhaps in the ignored keys"), "{answer:?}");

    // A VM that the cluster would not delete is not shut down.
    std::fs::write(&file, "[[vms]]\nname = \"db\"\nstate = \"absent\"\n")?;
    for flag in ["--dry-run", "--yes"] {
        bell.refused(&["apply", "-f", &file, flag], 4, &["start dependency of web"]).await?;
    }
    assert_eq!(cluster.admin().vm("db").await?.desired, "running");

    // A paused VM cannot be shut down, and even a dry run says so.
    bell.text(&["vm", "pause", "db"]).await?;
    std::fs::write(&file, first.replace("state = \"running\"", "state = \"stopped\""))?;
    bell.refused(&["apply", "-f", &file, "--dry-run"], 4, &["it is paused"]).await?;
    bell.text(&["vm", "resume", "db"]).await?;

    // A VM that the cluster would not start again is not rebooted.
    bell.text(&["cluster", "set", "--reserve-nodes", "1"]).await?;
    bell.refused(&["vm", "reboot", "db", "--stop", "--yes"], 4, &["would not start again"]).await?;
    assert_eq!(cluster.admin().vm("db").await?.desired, "running");
    bell.text(&["cluster", "set", "--reserve-nodes", "0"]).await?;

    std::fs::write(&file, &second)?;
    bell.refused(&apply, 2, &["confirmation"]).await?;
    assert_eq!(cluster.admin().vm("web").await?.tags.len(), 2);
    bell.text(&["apply", "-f", &file, "--yes"]).await?;
    assert_eq!(bell.json(&apply).await?["changes"], serde_json::json!([]));
    let web = cluster.admin().vm("web").await?;
    let (spec, rules) = (web.spec.unwrap(), web.rules.unwrap());
    assert_eq!(web.tags, [("tier".into(), "shop".into())].into());
    assert_eq!((spec.memory_mib, rules.restarts_max), (96, 0));
    assert!(rules.start_after.is_empty() && rules.preferred_owners.is_empty());
    assert_eq!(spec.disks.iter().filter(|disk| disk.iops == 100).count(), 1);
    assert_eq!(spec.disks.iter().filter(|disk| disk.path != web.seed).count(), 3);
    assert_eq!(cluster.admin().vm("db").await?.next_spec.unwrap().memory_mib, 128);

    std::fs::write(&file, second.replace("32M", "16M"))?;
    bell.refused(&apply, 4, &["cannot shrink"]).await?;
    let mistyped =
        "[[vms]]\nname = 'one'\nmemory = 64\ndisks = [{ name = 'dta' }, { size = '1M' }]";
    std::fs::write(
        &file,
        mistyped.replace("{ name = 'dta' }, { size = '1M' }", "{ size = '8M' }"),
    )?;
    bell.text(&["apply", "-f", &file, "--yes"]).await?;
    std::fs::write(&file, mistyped)?;
    bell.refused(&apply, 3, &["no disk `dta`"]).await?;
    std::fs::write(&file, "[[vms]]\nname = \"db\"\nstate = \"absent\"\n")?;
    bell.text(&["apply", "-f", &file, "--yes"]).await?;
    bell.refused(&["vm", "show", "db"], 3, &[]).await?;
    bell.text(&["vm", "set", &web.id, "--priority", "7"]).await?;
    let audited = bell.json(&["audit", "list", "--limit", "1"]).await?;
    assert_eq!([&audited[0]["action"], &audited[0]["target"]], ["SetVm", "web"]);

    std::fs::write(&file, "[[vms]]\nname = \"web\"\nstate = \"absent\"\n")?;
    bell.text(&["apply", "-f", &file, "--yes"]).await?;
    let again = "[[vms]]\nname = \"new\"\nmemory = 64\ndisks = [{ size = 8, name = \"web-data\" }]";
    std::fs::write(&file, again)?;
    bell.text(&apply).await?;
    assert!(cluster.admin().vm("new").await?.managed_disks.into_values().eq(["web-data"]));

    // The heir takes the only disk of a VM that the same file deletes.
    let heir = again.replace("new", "heir").replace("size = 8", "size = 9");
    std::fs::write(&file, heir + "\n[[vms]]\nname = \"new\"\nstate = \"absent\"")?;
    assert_eq!(
        titles(&bell.json(&["apply", "-f", &file, "--yes"]).await?),
        ["delete new", "create heir"]
    );
    assert_eq!(bell.json(&apply).await?["changes"], serde_json::json!([]));

    // A disk that the cluster refuses as another VM's has not grown.
    std::fs::write(&file, again.replace("new", "rival").replace("size = 8", "size = 12"))?;
    assert_ne!(bell.run(&apply).await?.code, 0);
    bell.refused(&["apply", "-f", &file, "--dry-run"], 4, &["belongs to VM heir"]).await?;
    // A VM keeps its disk if the cluster would refuse the VM that is to get it.
    let giver = "\n[[vms]]\nname = \"heir\"\nstate = \"absent\"";
    let taker = again.replace("new", "rival").replace("size = 8", "size = 9");
    for key in ["start_after = [\"nobody\"]", "pool = \"nowhere\""] {
        std::fs::write(&file, format!("{taker}\n{key}{giver}"))?;
        bell.refused(&["apply", "-f", &file, "--yes"], 3, &["VM rival"]).await?;
    }
    std::fs::write(&file, again.replace("new", "heir").replace("size = 8", "size = 9"))?;
    assert_eq!(bell.json(&apply).await?["changes"], serde_json::json!([]));

    let set = ["vm", "disk", "set", "heir"];
    bell.text(&[&set[..], &["name=web-data,serial=DATA"]].concat()).await?;
    bell.text(&[&set[..], &["name=web-data,iops=500", "--keep"]].concat()).await?;
    let answer = bell.run(&[&set[..], &["name=web-data,cache=host"]].concat()).await?;
    assert!(answer.code == 0 && answer.err.contains("serial=DATA,iops=500"), "{answer:?}");
    cluster.finish()
}
