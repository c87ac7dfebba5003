//! Applying a configuration again, repairs, removal, and what the host reports.

use std::path::Path;

use bellwether_agent::networks::{NicFilter, Policy, is_supported, link_mtu, routes};

use super::world::{Node, eventually, isolated, mac, sh};

/// The node's network state, including rule handles and interface indexes, which change when something is recreated.
fn snapshot(node: &Node) -> String {
    node.host.sh("nft --handle list ruleset; ip -oneline link; ip -4 -oneline address")
}

#[test]
#[ignore = "needs root and the network programs"]
fn an_unchanged_configuration_changes_nothing_and_damage_is_repaired() {
    isolated(|mut world| {
        world.add_network(1, true);
        let (near, far) = (world.guest(0, 1, 2), world.guest(1, 1, 3));
        let (node, listener) = (&world.nodes[0], world.outside.listen(80));
        let before = (snapshot(node), node.dnsmasq(1), node.host.sh("ip -4 neighbour | wc -l"));
        assert_eq!(node.apply(), [""; 0]);
        assert_eq!(
            (snapshot(node), node.dnsmasq(1), node.host.sh("ip -4 neighbour | wc -l")),
            before
        );

        let kill = format!("kill -9 {}", node.dnsmasq(1));
        node.host.sh(&kill);
        eventually("dnsmasq ends", || node.host.sh("ss -Hlun sport = 67").is_empty());
        for damage in [
            "true",
            "nft flush ruleset",
            "nft flush table inet bellwether",
            "ip link delete bwbr1",
            "ip link delete vxbw1",
            "ip link set bwbr1 down",
            "ip address delete 10.88.1.254/24 dev bwbr1",
        ] {
            node.host.sh(damage);
            assert_eq!(node.apply(), [""; 0], "{damage}");
            for guest in [&near, &far] {
                guest.dhcp().expect(damage);
                guest.connect("192.0.2.100:80", &listener).assert_works();
            }
        }
    });
}

#[test]
#[ignore = "needs root and the network programs"]
fn removal_leaves_the_hosts_own_configuration() {
    isolated(|mut world| {
        let host = world.nodes[0].host.clone();
        host.sh("nft add table inet theirs; ip link add bwbr7 type bridge");
        let inventory = || host.sh("nft list ruleset; ls /proc/sys/net/ipv4/conf; ss -Hlnut");
        let before = inventory();
        world.add_network(1, true);
        let filter =
            NicFilter { mac: mac(1, 2), policy: Policy::Quarantine(Vec::new()), sources: None };
        world.change(|config| config.filters = vec![filter.clone()]);
        world.change(|config| (config.overlays, config.filters) = (Vec::new(), Vec::new()));
        assert_eq!(inventory(), before);

        // The agent's directory that records what it has set up is now gone. So the agent does not touch an existing
        // table, even one with our name, because another agent on this kernel may own that table.
        host.sh("nft add table inet bellwether '{ chain digest { return; }; }'");
        world.change(|_| {});
        assert!(
            inventory().contains("bellwether") && !Path::new(&world.nodes[0].record()).exists()
        );
    });
}

#[test]
#[ignore = "needs root and the network programs"]
fn a_busy_port_is_reported_and_a_stale_pid_file_is_harmless() {
    isolated(|mut world| {
        world.add_network(1, true);
        let node = &mut world.nodes[1];
        let mut bystander = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        sh(&format!("echo {} > {}/1/dnsmasq.pid", bystander.id(), node.record()));
        let busy = node.host.listen(53);
        node.config.overlays[0].is_gateway = true;
        let problems = node.apply().concat();
        assert!(problems.contains("network net1") && problems.contains("in use"), "{problems}");
        drop(busy);
        assert_eq!(node.apply(), [""; 0]);
        assert!(bystander.try_wait().unwrap().is_none());
        bystander.kill().unwrap();
        bystander.wait().unwrap();
    });
}

#[test]
#[ignore = "needs root and the network programs"]
fn the_host_reports_its_mtu_and_routes() {
    isolated(|mut world| {
        assert!(is_supported());
        sh("ip link set lo up; ip link set switch mtu 1400");
        sh("ip address add 192.0.2.50/24 dev switch label switch:1");
        let mtu = |address: &str| link_mtu(address.parse().unwrap());
        assert_eq!(
            [mtu("192.0.2.50"), mtu("127.0.0.1"), mtu("192.0.2.51")],
            [Some(1400), None, None]
        );
        world.add_network(1, true);
        let host = &world.nodes[0].host;
        host.sh(
            "for to in default 128.0.0.0/1 10.9.0.0/16; do ip route add $to via 192.0.2.100; done",
        );
        assert_eq!(
            host.enter(routes),
            ["10.9.0.0/16", "192.0.2.0/24"].map(|it| it.parse().unwrap())
        );
    });
}
