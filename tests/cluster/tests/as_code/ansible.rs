use std::fs;

use anyhow::ensure;
use bellwether_cluster_tests::dr::EAST;

use super::{CMDLINE, at_a_desk, example};

const PLAY: &str = "ansible-playbook play.yml";
const UNDO: &str = r#"
- hosts: tag_tier_web:&pool_shop:&state_running:!node_node1
  gather_facts: false
  connection: local
  tasks:
    - assert: {that: "bellwether_description | length == 9"}
    - bellwether.cluster.node: {name: node1, state: online, return_vms: false}
    - bellwether.cluster.power: {name: web, state: "{{ item }}", force: true}
      loop: [restarted, paused, saved, running, stopped]
    - bellwether.cluster.checkpoint: {vm: web, name: "{{ item[0] }}", state: "{{ item[1] }}"}
      loop: [[cold, present], [cold, restored], [cold, absent], [before-update, restored], [before-update, absent]]
    - bellwether.cluster.vm: {name: web, state: absent, delete_disks: true}
    - bellwether.cluster.vm: {name: web, state: absent}
"#;

const PC: &str = r#"
- hosts: localhost
  gather_facts: false
  tasks:
    - bellwether.cluster.vm:
        name: pc
        memory_mib: 64
        machine: pc-1
        machine_revision: 1
        boot_order: [cdrom, disk]
        oem_strings: [from-ansible]
        disks: [{size_mib: 1, serial: ROOT}]
      register: result
    - assert: {that: ["result.vm.machine_revision == 1", "'oem_strings' not in result.vm"]}
"#;

const INVENTORY: &str = r#"
plugin: bellwether.cluster.vms
servers: "{{ lookup('env', 'BELLWETHER_SERVERS') }}"
token: "{{ lookup('env', 'BELLWETHER_TOKEN') }}"
ca_file: "{{ lookup('env', 'BELLWETHER_CA_FILE') }}"
"#;

#[test]
fn with_servers_ansible_manages_a_cluster() {
    at_a_desk("with_servers_ansible_manages_a_cluster", async |desk| {
        let east = desk.east();
        east.bell(&format!("image import {}/debian.raw --name debian", desk.home.display()))
            .await?;
        east.bell("network create default --kind bridge --bridge br0").await?;
        east.bell("pool create shop --memory 100M").await?;
        fs::write(desk.home.join("play.yml"), example("ansible", "## Modules")?)?;
        let guest = format!(
            "kernel: {:?}\ncmdline: {CMDLINE}\npool: shop\nmemory_mib:",
            east.cluster.guest("any")?.kernel
        );
        desk.edit("play.yml", "memory_mib:", &guest.replace('\n', "\n        "))?;
        desk.refuses_strangers(PLAY, 2).await?;
        desk.run(PLAY, 2, "quota").await?;
        desk.edit("play.yml", "2048", "64")?;
        for (right, wrong, error) in [
            ("image: debian", "image: debain", "no image `debain`"),
            ("network: default", "network: defualt", "no network `defualt`"),
        ] {
            desk.edit("play.yml", right, wrong)?;
            desk.run(&format!("{PLAY} --check"), 2, error).await?;
            desk.edit("play.yml", wrong, right)?;
        }
        desk.through_a_kill(EAST, desk.command(PLAY)?, "changed=5").await?;
        desk.run(PLAY, 0, "changed=0").await?;
        ensure!(
            (desk.count("vm").await?, desk.count("disk").await?, desk.count("backup").await?)
                == (1, 1, 1)
        );

        desk.east().bell("vm set web --tag owner=kim --description {{~6*7~}}").await?;
        desk.run(&format!("{PLAY} --check --diff"), 0, "tags: owner=kim, tier=web -> tier=web")
            .await?;
        desk.run(PLAY, 0, "changed=1").await?;
        for module in ["vm", "power", "checkpoint", "backup", "node"] {
            desk.run(&format!("ansible-doc bellwether.cluster.{module}"), 0, "BELLWETHER_TOKEN")
                .await?;
        }
        fs::write(desk.home.join("bellwether.yml"), "plugin: bellwether.cluster.vms")?;
        desk.run("ansible-inventory -i bellwether.yml --graph", 0, "@node_node").await?;
        fs::write(desk.home.join("bellwether.yml"), INVENTORY)?;
        fs::write(desk.home.join("play.yml"), UNDO)?;
        desk.run(&format!("{PLAY} -i bellwether.yml"), 0, "ok=6 changed=4").await?;
        ensure!((desk.count("vm").await?, desk.count("disk").await?) == (0, 0));

        fs::write(desk.home.join("play.yml"), PC)?;
        desk.run(PLAY, 0, "changed=1").await?;
        let spec = desk.east().cluster.admin().vm("pc").await?.spec.unwrap_or_default();
        ensure!(spec.oem_strings == ["from-ansible"] && spec.disks[0].serial == "ROOT", "{spec:?}");
        desk.run(PLAY, 0, "changed=0").await?;
        desk.east().bell("vm set pc --boot-order disk").await?;
        desk.run(&format!("{PLAY} --diff"), 0, "boot_order: disk -> cdrom, disk").await?;
        Ok(())
    });
}
