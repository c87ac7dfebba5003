use std::process::Command;

use super::*;
use crate::guest::network::tests::read;

const INTERFACES: &str = "/etc/network/interfaces";
const NETWORKD: &str = "/etc/systemd/network/a.network";
const IFCFG: &str = "/etc/sysconfig/network-scripts/ifcfg-a";

/// The NICs have these old names, and addresses that end in their positions.
fn plan(old_names: &[&str], files: &[(&str, &str)]) -> Plan {
    let mut nics = Vec::new();
    for (index, names) in old_names.iter().enumerate() {
        nics.push(v1::SourceNic {
            mac: format!("52:54:00:AA:00:0{index}"),
            linux_names: names.split(' ').map(String::from).collect(),
            ..Default::default()
        });
    }
    Plan::new(&Nic::all(&nics).unwrap(), &read(files))
}

fn renames(old_names: &[&str], files: &[(&str, &str)]) -> String {
    let plan = plan(old_names, files);
    assert_eq!(plan.problems, [""; 0]);
    Vec::from_iter(plan.renames.iter().map(|it| format!("{}={}", it.mac.0[5], it.name))).join(" ")
}

#[test]
fn each_nic_gets_its_likeliest_name_that_is_configured() {
    let nics = ["ens192 eth0", "ens224 eth1"];
    assert_eq!(renames(&nics, &[(INTERFACES, "auto eth0 ens192 ens224")]), "0=ens192 1=ens224");
    assert_eq!(renames(&nics, &[(INTERFACES, "auto eth1.5")]), "1=eth1");
    assert_eq!(renames(&nics, &[(NETWORKD, "[Match]\nName=eth*")]), "0=eth0 1=eth1");
    assert_eq!(renames(&nics, &[(IFCFG, "DEVICE=em7\nHWADDR=52:54:00:AA:00:01")]), "1=em7");
}

#[test]
fn an_unexpected_name_is_taken_only_if_it_is_unambiguous() {
    assert_eq!(renames(&["eth0"], &[(INTERFACES, "auto lo br0 enp9s0")]), "0=enp9s0");
    for (nics, text) in [(&["eth0"][..], "auto ens7 ens8"), (&["eth0", "eth1"], "auto ens7")] {
        let plan = plan(nics, &[(INTERFACES, text)]);
        assert!(plan.renames.is_empty() && plan.problems[0].contains("`ens7`"));
    }
}

#[test]
fn no_rule_is_written_where_none_is_needed() {
    let own_rule = r#"ATTR{address}=="52:54:00:aa:00:00", NAME="ens3""#;
    for files in [
        &[][..],
        &[(NETWORKD, "[Match]\nName=en*")],
        &[(NETWORKD, "[Match]\nMACAddress=52:54:00:aa:00:00"), (INTERFACES, "auto ens9")],
        &[(INTERFACES, "auto ens18")],
        &[(IFCFG, "DEVICE=br0\nTYPE=Bridge\nHWADDR=52:54:00:aa:00:00")],
        &[(INTERFACES, "auto ens3"), ("/etc/udev/rules.d/70-a.rules", own_rule)],
    ] {
        assert_eq!(renames(&["ens3 eth0"], files), "", "{files:?}");
    }
}

#[test]
fn the_rule_is_found_again_by_a_repeated_job() {
    let settings = (INTERFACES, "auto ens3");
    let text = plan(&["ens3"], &[settings]).file(None);
    let rule = r#"SUBSYSTEM=="net", ACTION=="add", DRIVERS=="?*", ATTR{address}=="52:54:00:aa:00:00", NAME=="", NAME="ens3""#;
    assert_eq!(text, format!("{HEADER}{rule}\n"));
    assert_eq!(renames(&["ens3"], &[settings, (PATH, &text)]), "");
}

#[test]
fn a_nic_waits_for_a_name_that_another_has_here() {
    let settings = (INTERFACES, "auto ens19");
    assert_eq!(renames(&["ens19", "ens20"], &[settings]), "0=ens19 1=enx525400aa0001");
    let text = plan(&["ens19", "ens20"], &[settings]).file(None);
    let lines = Vec::from_iter(text.lines());
    assert!(lines[1].contains("/sys/class/net/ens19") && !lines[2].contains("PROGRAM"), "{text}");
    assert!(lines[2].contains("ID_NET_NAME_SLOT"), "{text}");
    assert_eq!(renames(&["ens19", "ens20"], &[settings, (PATH, &text)]), "");
}

#[test]
fn a_swap_of_names_is_found_again_by_a_repeated_job() {
    let (nics, settings) = (["eth1", "eth0"], (INTERFACES, "auto eth0 eth1"));
    assert_eq!(renames(&nics, &[settings]), "0=eth1 1=eth0");
    let text = plan(&nics, &[settings]).file(None);
    assert_eq!(renames(&nics, &[settings, (PATH, &text)]), "");
}

/// Runs udev with only the rule file `$1`, on four NICs, and prints their addresses by name.
const UDEV: &str = r#"
mount -t sysfs none /sys
for directory in /run /etc/udev /lib/udev/rules.d; do mount -t tmpfs none $directory; done
mkdir /etc/udev/rules.d
printf %s "$1" >/etc/udev/rules.d/76-test.rules
for n in 0 1 2 3; do ip link add eth$n address 52:54:00:aa:00:0$n type veth peer name peer$n; done
/lib/systemd/systemd-udevd --daemon --children-max 8 --resolve-names never
udevadm trigger --action add --subsystem-match net
udevadm settle
cat /sys/class/net/eth[0-3]/address
"#;

#[test]
#[ignore = "needs user namespaces and udev"]
fn udev_swaps_the_names_of_nics() {
    let settings = (INTERFACES, "auto eth0 eth1 eth2 eth3");
    let text = plan(&["eth1", "eth2", "eth0", "eth3"], &[settings]).file(None);
    // A veth has no driver.
    let text = text.replace(r#"DRIVERS=="?*", "#, "");
    let mut unshare = Command::new("unshare");
    unshare.args(["--map-root-user", "--mount", "--net", "--pid", "--fork", "--mount-proc"]);
    let output = unshare.args(["sh", "-ec", UDEV, "sh", &text]).output().unwrap();
    let addresses = String::from_utf8_lossy(&output.stdout).replace("52:54:00:aa:00:0", "");
    assert_eq!(addresses, "2\n0\n1\n3\n", "{output:?}");
}

#[test]
fn only_plain_names_and_addresses_reach_the_rule() {
    for name in ["eth0\",RUN+=\"x", "eth0$id", "eth0%k", "ens0123456789abc"] {
        let ifcfg = format!("DEVICE={name}\nHWADDR=52:54:00:aa:00:00");
        assert_eq!(renames(&[name], &[(IFCFG, &ifcfg)]), "", "{name}");
        assert_eq!(renames(&[name], &[(INTERFACES, &format!("auto {name}"))]), "", "{name}");
    }
    assert!(Nic::all(&[v1::SourceNic { mac: "*".into(), ..Default::default() }]).is_err());
}
