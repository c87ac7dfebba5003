//! Tests how managed networks coexist with the host's unmanaged networks and with its own firewall.

use bellwether_agent::networks::firewall_problems;

use super::world::{Host, World, isolated};

const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

/// Gives n1 the bridge br0, 198.51.100.1/24, with two hosts on it. Those two hosts and the outside host use n1 as their
/// router.
fn add_bridge(world: &World) -> [Host; 2] {
    let node = &world.nodes[0].host;
    node.sh("ip link add br0 up type bridge; ip address add 198.51.100.1/24 dev br0");
    world.outside.sh("ip route add 198.51.100.0/24 via 192.0.2.1");
    [2, 3].map(|last| {
        let host = Host::new(&format!("bridged{last}"));
        node.sh(&format!(
            "ip link add port{last} up master br0 type veth peer name eth0 netns bridged{last}"
        ));
        host.sh(&format!(
            "ip address add 198.51.100.{last}/24 dev eth0; ip link set eth0 up; \
             ip route add default via 198.51.100.1"
        ));
        host
    })
}

#[test]
#[ignore = "needs root and the network programs"]
fn a_gateway_does_not_become_a_router_between_the_hosts_networks() {
    isolated(|mut world| {
        let node = world.nodes[0].host.clone();
        node.sh(&format!("echo 0 > {FORWARDING}"));
        let [bridged, neighbour] = add_bridge(&world);
        world.add_network(1, true);
        // Apply the configuration again, as a restarted agent would. Such an agent must still know that Bellwether
        // turned IP forwarding on.
        world.change(|_| {});
        assert!(world.guest(0, 1, 2).pings("192.0.2.100"));
        assert!(
            bridged.is_blocked("192.0.2.100:80") && world.outside.is_blocked("198.51.100.2:80")
        );
        neighbour.connect("198.51.100.2:80", &bridged.listen(80)).assert_works();

        world.change(|config| config.overlays.clear());
        assert_eq!(node.sh(&format!("cat {FORWARDING}")), "0");
    });
}

#[test]
#[ignore = "needs root and the network programs"]
fn a_routing_host_keeps_forwarding_but_drops_spoofed_overlay_addresses() {
    isolated(|mut world| {
        let node = world.nodes[0].host.clone();
        node.sh(&format!("echo 1 > {FORWARDING}"));
        let [bridged, neighbour] = add_bridge(&world);
        node.sh("for it in all br0; do echo 0 > /proc/sys/net/ipv4/conf/$it/rp_filter; done");
        world.add_network(1, true);
        bridged.connect("192.0.2.100:80", &world.outside.listen(80)).assert_works();

        // Send from an address in the `nat` network's subnet. A VM can do that if it has one NIC on that network and
        // one on the host's bridge.
        bridged.sh("ip address add 10.88.1.2/32 dev eth0");
        let sender = bridged.enter(|| std::net::UdpSocket::bind("10.88.1.2:0").unwrap());
        for (host, address) in [(&world.outside, "192.0.2.100:2049"), (&node, "192.0.2.1:2049")] {
            let storage = host.udp(2049);
            sender.send_to(b"x", address).unwrap();
            assert!(storage.recv(&mut [0]).is_err(), "{address}");
        }
        // Traffic that is only bridged is not translated.
        let receiver = neighbour.udp(2049);
        sender.send_to(b"x", "198.51.100.3:2049").unwrap();
        assert_eq!(receiver.recv_from(&mut [0]).unwrap().1, sender.local_addr().unwrap());

        world.change(|config| config.overlays.clear());
        assert_eq!(node.sh(&format!("cat {FORWARDING}")), "1");
    });
}

#[test]
#[ignore = "needs root and the network programs"]
fn an_overlay_without_a_node_address_does_not_shadow_an_external_subnet() {
    isolated(|mut world| {
        let node = world.nodes[1].host.clone();
        node.sh("ip route add default via 192.0.2.100");
        world.outside.sh("ip address add 10.88.1.50/32 dev eth0");
        world.add_network(1, false);
        node.connect("10.88.1.50:80", &world.outside.listen(80)).assert_works();
    });
}

#[test]
#[ignore = "needs root and the network programs"]
fn a_forward_policy_is_reported_exactly_when_it_cuts_off_a_bridge() {
    isolated(|world| {
        let (node, [bridged, _neighbour]) = (&world.nodes[0].host, add_bridge(&world));
        for change in [
            "nft add table ip filter",
            "nft add chain ip filter FORWARD '{ type filter hook forward priority 0; policy drop; }'",
            "nft add rule ip filter FORWARD iifname docker0 accept",
            "nft add rule ip filter FORWARD iifname br0 oifname br0 accept",
        ] {
            node.sh(change);
            let problems = node.enter(|| firewall_problems(["br0", "absent"])).unwrap();
            let is_cut_off = bridged.is_blocked("198.51.100.3:80");
            assert_eq!(problems.len(), usize::from(is_cut_off), "{change}: {problems:?}");
        }
    });
}
