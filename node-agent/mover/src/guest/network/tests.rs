use super::*;
use crate::guest::rule::matches;

const MAC: &str = "52:54:00:00:00:01";

struct Memory<'a>(&'a [(&'a str, &'a str)]);

impl Files for Memory<'_> {
    fn find(&mut self, pattern: &str) -> Result<Vec<String>> {
        Ok(self.0.iter().filter(|it| matches(pattern, it.0)).map(|it| it.0.into()).collect())
    }

    fn read(&mut self, path: &str) -> Result<Option<String>> {
        Ok(self.0.iter().find(|it| it.0 == path).map(|it| it.1.into()))
    }
}

/// The configuration in these paths and texts.
pub fn read(files: &[(&str, &str)]) -> Configuration {
    Configuration::read(&mut Memory(files)).unwrap()
}

fn names(files: &[(&str, &str)]) -> String {
    Vec::from_iter(read(files).names).join(" ")
}

#[test]
fn ifupdown_is_read_with_its_includes_and_members() {
    let files = [
        (INTERFACES, "# iface eth9 inet dhcp\nsource interfaces.d/*\nsource-directory /srv/net/\n"),
        (
            "/etc/network/interfaces.d/a",
            "source /etc/network/interfaces\n\tiface ens3.10 inet static",
        ),
        ("/srv/net/b", "iface br0 inet static\n bridge_ports ens4 \\\n ens5:1\n bond-slaves ens6"),
        ("/etc/network/unused", "iface eth8 inet dhcp"),
    ];
    assert_eq!(names(&files), "br0 ens3 ens4 ens5 ens6");
}

#[test]
fn a_netplan_id_is_a_name_only_without_a_match() {
    let block = format!(
        "network:\n  ethernets:\n    renderer: networkd\n    'ens3': # first\n      addresses: [10.0.0.2/24,\n  \
         10.0.0.3/24]\n      routes:\n      - to: default\n        via: 10.0.0.1\n    eth0:\n      match:\n        \
         macaddress: \"{MAC}\"\n      set-name: lan\n    any:\n      match: {{name: \"enp*\"}}\n    ens4: {{}}\n  \
         vlans:\n    ens7.5: {{id: 5, link: eth0}}\n"
    );
    let flow =
        "network: {ethernets: {ens5: {dhcp4: true},\n x: {match: {name: ens6}}}, version: 2}";
    let files = [("/etc/netplan/a.yaml", block.as_str()), ("/etc/netplan/b.yaml", flow)];
    assert_eq!(names(&files), "enp* ens3 ens4 ens5 ens6");
    assert_eq!(read(&files).renamed, [(MAC.parse().unwrap(), "lan".into())].into());
}

#[test]
fn networkd_keyfiles_and_ifcfg_name_nics_and_members() {
    let files = [
        ("/etc/systemd/network/a.network", "[Match]\nName=ens1 !ens9\n[Network]\nName=no"),
        (
            "/etc/NetworkManager/system-connections/a",
            "[connection]\ntype=ethernet\ninterface-name=ens2",
        ),
        (
            "/etc/NetworkManager/system-connections/b",
            "[connection]\ntype=vlan\n[vlan]\nparent=ens3",
        ),
        ("/etc/sysconfig/network-scripts/ifcfg-Wired", "DEVICE=\"ens4\" # old\n#DEVICE=eth0"),
        ("/etc/sysconfig/network-scripts/ifcfg-eth1.bak", "DEVICE=eth1"),
        ("/etc/sysconfig/network/ifcfg-bond0", "BONDING_SLAVE_0='ens5'\nBRIDGE_PORTS='ens6 ens7'"),
    ];
    assert_eq!(names(&files), "bond0 ens1 ens2 ens3 ens4 ens5 ens6 ens7");
}

#[test]
fn existing_renames_are_found() {
    for (path, text) in [
        ("/etc/udev/rules.d/70-a.rules", format!("ATTR{{address}}==\"{MAC}\", \\\n NAME=\"lan\"")),
        ("/etc/systemd/network/a.link", format!("[Match]\nMACAddress={MAC}\n[Link]\nName=lan")),
    ] {
        assert_eq!(read(&[(path, &text)]).renamed, [(MAC.parse().unwrap(), "lan".into())].into());
        assert_eq!(read(&[(path, &format!("#{text}"))]), Configuration::default());
    }
}

#[test]
fn too_many_files_are_refused() {
    let paths = Vec::from_iter((0..=FILES_MAX).map(|n| format!("/etc/netplan/{n}.yaml")));
    let files = Vec::from_iter(paths.iter().map(|path| (path.as_str(), "")));
    let failure = Configuration::read(&mut Memory(&files)).unwrap_err();
    assert!(failure.0.message().contains("more than 1000 files"));
}
