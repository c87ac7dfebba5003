//! Firewall rules, quarantine and address filters.

use bellwether_agent::networks::{NicFilter, Policy, Sources};
use bellwether_types::network::tap_prefix;

use super::world::{World, isolated, mac};

fn rules(texts: &[&str]) -> Policy {
    Policy::Rules(texts.iter().map(|text| text.parse().unwrap()).collect())
}

fn quarantine(allow: &[&str]) -> Policy {
    Policy::Quarantine(allow.iter().map(|text| text.parse().unwrap()).collect())
}

/// Sets the firewall policy of `vm2` on every node. The NICs whose MAC addresses are one below and one above that of
/// `vm2` get a policy that accepts everything.
fn filter(world: &mut World, policy: &Policy) -> Vec<String> {
    let policies = [(1, rules(&[])), (2, policy.clone()), (3, rules(&[]))];
    let filters =
        policies.map(|(last, policy)| NicFilter { mac: mac(1, last), policy, sources: None });
    let nodes = world.nodes.iter_mut();
    nodes
        .flat_map(|node| {
            node.config.filters = filters.to_vec();
            node.apply()
        })
        .collect()
}

#[test]
#[ignore = "needs root and the network programs"]
fn rules_filter_new_connections_and_follow_a_migration() {
    isolated(|mut world| {
        world.add_network(1, true);
        let (guest, near, far) = (world.guest(0, 1, 2), world.guest(0, 1, 3), world.guest(1, 1, 4));
        let policy = rules(&[
            "in,drop,tcp,address=10.88.1.4",
            "in,accept,tcp,port=22-23",
            "in,drop,tcp",
            "out,drop,tcp,port=25,address=192.0.2.77/24",
        ]);
        assert_eq!(filter(&mut world, &policy), [""; 0]);
        let (ssh, web) = (guest.listen(22), world.outside.listen(80));
        let open = [near.connect("10.88.1.2:22", &ssh), guest.connect("192.0.2.100:80", &web)];
        let check = || {
            open.iter().for_each(|connection| connection.assert_works());
            assert!(near.is_blocked("10.88.1.2:80") && far.is_blocked("10.88.1.2:22"));
            assert!(world.nodes[0].host.is_blocked("10.88.1.2:80"));
            assert!(guest.is_blocked("192.0.2.100:25") && !guest.is_blocked("10.88.1.3:25"));
            assert!(!near.is_blocked("192.0.2.100:25") && near.pings("10.88.1.2"));
        };
        check();
        world.migrate(&guest, 1, 2);
        check();
    });
}

#[test]
#[ignore = "needs root and the network programs"]
fn udp_replies_pass_or_the_missing_module_is_reported() {
    isolated(|mut world| {
        world.add_network(1, false);
        let (guest, other) = (world.guest(0, 1, 2), world.guest(1, 1, 3));
        let problems = filter(&mut world, &rules(&["in,accept,udp,port=53", "in,drop"]));
        let (dns, closed, client) = (guest.udp(53), guest.udp(54), other.udp(5000));
        for to in ["10.88.1.2:53", "10.88.1.2:54"] {
            client.send_to(&[0; 3000], to).unwrap();
        }
        assert!(dns.recv(&mut [0]).is_ok() && closed.recv(&mut [0]).is_err());
        assert!(!other.pings("10.88.1.2"));
        guest.dhcp().unwrap();
        guest.connect("10.88.1.3:80", &other.listen(80)).assert_works();

        let asking = guest.udp(0);
        asking.send_to(b"x", "10.88.1.3:5000").unwrap();
        client.send_to(b"y", client.recv_from(&mut [0]).unwrap().1).unwrap();
        assert_eq!(asking.recv(&mut [0]).is_ok(), problems.is_empty(), "{problems:?}");
        assert!(problems.iter().all(|it| it.contains("nf_conntrack_bridge")), "{problems:?}");
    });
}

#[test]
#[ignore = "needs root and the network programs"]
fn every_form_of_rule_loads() {
    isolated(|mut world| {
        world.add_network(1, true);
        let addresses =
            ["0.0.0.0/0", "10.1.2.3/9", "::/0", "fd00::1/8", "::ffff:10.0.0.1", "::1.2.3.4"];
        let mut texts = Vec::new();
        for protocol in ["", ",tcp", ",udp,port=1-65535", ",icmp"] {
            texts.push(format!("in,accept{protocol}"));
            texts
                .extend(addresses.map(|address| format!("out,accept{protocol},address={address}")));
        }
        let texts: Vec<&str> = texts.iter().map(String::as_str).collect();
        for policy in [rules(&texts), quarantine(&addresses)] {
            assert_eq!(filter(&mut world, &policy), [""; 0]);
            // Operators save and restore their whole rule set.
            world.nodes[0]
                .host
                .sh("nft list ruleset > /run/saved; nft flush ruleset; nft -f /run/saved");
        }
    });
}

#[test]
#[ignore = "needs root and the network programs"]
fn a_quarantine_cuts_open_connections_except_to_its_list() {
    isolated(|mut world| {
        world.add_network(1, true);
        let (guest, other) = (world.guest(0, 1, 2), world.guest(1, 1, 3));
        let listener = guest.listen(22);
        let open = [&other, &world.nodes[0].host].map(|it| it.connect("10.88.1.2:22", &listener));
        assert_eq!(filter(&mut world, &quarantine(&["192.0.2.100"])), [""; 0]);
        assert!(open.iter().all(|connection| connection.is_cut()));
        guest.dhcp().unwrap();
        guest.connect("192.0.2.100:80", &world.outside.listen(80)).assert_works();

        // The filter applies by bridge port, whatever address the guest uses.
        let (receiver, sender) = (other.udp(5000), guest.udp(0));
        let escapes = || {
            sender.send_to(b"x", "10.88.1.3:5000").unwrap();
            receiver.recv(&mut [0]).is_ok()
        };
        guest.sh("ip link set eth0 address 02:00:00:00:09:09");
        assert!(!escapes());
        guest.sh(&format!("ip link set eth0 address {}", mac(1, 2)));

        // Rename the tap to the name that an older VMM would give it.
        let tap = tap_prefix(mac(1, 2));
        world.nodes[0].host.sh(&format!("ip link set {tap}0 down; ip link set {tap}0 name bw0 up"));
        guest.dhcp().unwrap();
        assert!(!escapes() && other.is_blocked("10.88.1.2:22"));

        world.change(|config| config.filters.clear());
        assert!(escapes());
    });
}

/// Limits `vm2` to its lease and these exceptions, on every node.
fn limit_sources(world: &mut World, exceptions: &[&str]) {
    let allowed = ["10.88.1.2"].iter().chain(exceptions).map(|it| it.parse().unwrap()).collect();
    let sources = Some(Sources { subnet: "10.88.1.0/24".parse().unwrap(), allowed });
    let filter = NicFilter { mac: mac(1, 2), policy: rules(&["out,drop,tcp,port=25"]), sources };
    world.change(|config| config.filters = vec![filter.clone()]);
}

#[test]
#[ignore = "needs root and the network programs"]
fn a_guest_sends_only_from_its_lease_and_its_exceptions() {
    isolated(|mut world| {
        world.add_network(1, true);
        limit_sources(&mut world, &[]);
        let (guest, other) = (world.guest(0, 1, 2), world.guest(1, 1, 3));
        guest.connect("192.0.2.100:80", &world.outside.listen(80)).assert_works();
        assert!(guest.is_blocked("10.88.1.3:25"), "its firewall rules still apply");

        let (neighbour, floating, routed) = ("10.88.1.4", "10.88.1.200", "172.16.0.9");
        for address in [neighbour, floating, routed] {
            guest.sh(&format!("ip address add {address}/32 dev eth0"));
        }
        // A fixed neighbour entry keeps the tests of IP and of ARP apart.
        guest.sh(&format!("ip neighbour replace 10.88.1.3 lladdr {} dev eth0", mac(1, 3)));
        let receiver = other.udp(5000);
        let sends_from = |address: &str| {
            let socket = guest.enter(|| std::net::UdpSocket::bind((address, 0)).unwrap());
            socket.send_to(b"x", "10.88.1.3:5000").unwrap();
            receiver.recv(&mut [0]).is_ok()
        };
        let answers_for = |address: &str| {
            other.try_sh(&format!("busybox arping -c 1 -w 1 -I eth0 {address}")).is_ok()
        };
        assert!(sends_from("10.88.1.2") && answers_for("10.88.1.2"));
        assert_eq!([neighbour, floating, routed].map(sends_from), [false; 3]);
        assert_eq!([neighbour, floating].map(answers_for), [false; 2]);
        let client = other.udp(68);
        guest.udp(67).send_to(b"x", "10.88.1.3:68").unwrap();
        assert!(client.recv(&mut [0]).is_err(), "it cannot serve DHCP");

        limit_sources(&mut world, &[floating, "0.0.0.0/0"]);
        world.nodes[1]
            .host
            .sh("nft list ruleset > /run/saved; nft flush ruleset; nft -f /run/saved");
        world.migrate(&guest, 1, 2);
        assert_eq!([neighbour, floating, routed].map(sends_from), [false, true, true]);
        assert_eq!([neighbour, floating].map(answers_for), [false, true]);

        limit_sources(&mut world, &["10.88.1.0/24"]);
        assert_eq!([neighbour, routed].map(sends_from), [true, false]);
        world.change(|config| config.filters.clear());
        assert!(sends_from(routed));
    });
}

#[test]
#[ignore = "needs root and the network programs"]
fn a_filtered_guest_sends_no_ipv6() {
    isolated(|mut world| {
        world.add_network(1, false);
        let (guest, other) = (world.guest(0, 1, 2), world.guest(0, 1, 3));
        guest.sh("ip address add fd00::2/64 dev eth0 nodad");
        other.sh("ip address add fd00::3/64 dev eth0 nodad");
        // The ports of DHCP, which IPv4 may use from any address.
        let receiver = other.enter(|| std::net::UdpSocket::bind("[fd00::3]:67").unwrap());
        receiver.set_read_timeout(Some(std::time::Duration::from_secs(2))).unwrap();
        let sender = guest.enter(|| std::net::UdpSocket::bind("[fd00::2]:68").unwrap());
        guest.sh(&format!("ip neighbour replace fd00::3 lladdr {} dev eth0", mac(1, 3)));
        let arrives = || {
            sender.send_to(b"x", "[fd00::3]:67").unwrap();
            receiver.recv(&mut [0]).is_ok()
        };
        assert!(arrives());
        limit_sources(&mut world, &["0.0.0.0/0"]);
        assert!(!arrives());
    });
}
