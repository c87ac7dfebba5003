//! Tests `nat` and `isolated` networks: DHCP, DNS, tunnels between nodes, and what guests can and cannot reach.

use bellwether_agent::networks::Forward;
use bellwether_types::network::Protocol;

use super::world::{eventually, isolated, sh};

#[test]
#[ignore = "needs root and the network programs"]
fn guests_get_their_leases_and_reach_each_other_across_nodes() {
    isolated(|mut world| {
        world.add_network(1, true);
        let (near, far) = (world.guest(0, 1, 2), world.plug(1, 1, 3));
        let lease = "10.88.1.3/24 router=10.88.1.1 dns=10.88.1.1 mtu=1450 domain=net1";
        assert_eq!(far.dhcp().unwrap(), lease);
        assert!(world.plug(1, 1, 9).dhcp().is_err(), "an unknown NIC got a lease");
        for name in ["vm2.", "vm2.net1."] {
            assert!(
                far.sh(&format!("busybox nslookup -type=a {name} 10.88.1.1")).contains("10.88.1.2")
            );
        }
        near.sh("ping -c 1 -M do -s 1422 10.88.1.3");
        let listener = far.listen(22);
        for node in &world.nodes {
            let connection = node.host.connect("10.88.1.3:22", &listener);
            assert_eq!(connection.source.ip(), node.config.overlays[0].node_address.unwrap());
            assert_eq!(node.host.sh("ip -6 address show dev bwbr1"), "");
        }
        // Guests that ignore the MTU still get TCP through.
        for guest in [&near, &far] {
            guest.sh("ip link set eth0 mtu 1500 gso_max_segs 1");
        }
        near.connect("10.88.1.3:22", &listener).assert_works();

        // A deleted VM's address can be leased to a new VM at once.
        world.change(|config| config.overlays[0].leases[1].mac = super::world::mac(1, 8));
        far.sh("ip link set eth0 down");
        assert_eq!(world.plug(1, 1, 8).dhcp().unwrap(), lease);
    });
}

#[test]
#[ignore = "needs root and the network programs"]
fn a_nat_network_reaches_the_outside_and_nothing_of_the_cluster() {
    isolated(|mut world| {
        world.add_network(1, true);
        world.add_network(2, true);
        let (guest, _neighbour) = (world.guest(1, 1, 2), world.guest(0, 2, 2));
        let connection = guest.connect("192.0.2.100:80", &world.outside.listen(80));
        connection.assert_works();
        assert_eq!(connection.source.ip().to_string(), "192.0.2.1");
        let server = world.outside.udp(5000);
        guest.udp(700).send_to(b"x", "192.0.2.100:5000").unwrap();
        assert!(server.recv_from(&mut [0]).unwrap().1.port() >= 1024);
        assert!(
            guest.pings("192.0.2.100") && guest.pings("10.88.1.1") && guest.pings("10.88.1.253")
        );

        let hosts =
            ["192.0.2.1:22", "192.0.2.2:22", "10.88.1.1:22", "10.88.1.253:22", "10.88.2.1:53"];
        for to in hosts.into_iter().chain(["10.88.2.2:22", "192.0.2.100:2049", "192.0.2.100:3260"])
        {
            assert!(guest.is_blocked(to), "{to}");
        }
        let tunnel = world.outside.udp(4789);
        guest.udp(0).send_to(b"x", "192.0.2.100:4789").unwrap();
        assert!(tunnel.recv(&mut [0]).is_err());
        world.outside.sh("ip route add 10.88.0.0/16 via 192.0.2.1");
        assert!(
            world.outside.is_blocked("10.88.1.2:22") && world.outside.is_blocked("10.88.1.1:53")
        );
    });
}

#[test]
#[ignore = "needs root and the network programs"]
fn an_isolated_network_has_no_way_in_or_out() {
    isolated(|mut world| {
        world.add_network(1, true);
        world.add_network(2, false);
        let (guest, _other) = (world.plug(1, 2, 2), world.guest(0, 2, 3));
        assert_eq!(
            guest.dhcp().unwrap(),
            "10.88.2.2/24 router= dns=10.88.2.1 mtu=1450 domain=net2"
        );
        assert!(guest.pings("10.88.2.3"));
        guest.sh("ip route add default via 10.88.2.1");
        world.outside.sh("ip route add 10.88.0.0/16 via 192.0.2.1");
        let (inner, outer) = (guest.udp(5000), world.outside.udp(5000));
        inner.send_to(b"x", "192.0.2.100:5000").unwrap();
        outer.send_to(b"x", "10.88.2.2:5000").unwrap();
        assert!(inner.recv(&mut [0]).is_err() && outer.recv(&mut [0]).is_err());
    });
}

#[test]
#[ignore = "needs root and the network programs"]
fn tunnels_accept_only_peers() {
    isolated(|mut world| {
        world.add_network(1, false);
        let (near, far) = (world.guest(0, 1, 2), world.guest(1, 1, 3));
        let (receiver, sender) = (near.udp(5000), far.udp(0));
        let arrives = || {
            sender.send_to(b"x", "10.88.1.2:5000").unwrap();
            receiver.recv(&mut [0]).is_ok()
        };
        assert!(arrives());
        world.nodes[0].config.peers = vec!["192.0.2.3".parse().unwrap()];
        world.change(|_| {});
        assert!(!arrives());
        let floods = world.nodes[0].host.sh("bridge fdb show dev vxbw1 | grep ^00:00:00:00:00:00");
        assert!(floods.contains("192.0.2.3") && !floods.contains("192.0.2.2"), "{floods}");
    });
}

#[test]
#[ignore = "needs root and the network programs"]
fn a_port_forward_works_on_every_node() {
    isolated(|mut world| {
        world.add_network(1, true);
        let forward = |protocol| Forward {
            protocol,
            port: 8080,
            address: [10, 88, 1, 2].into(),
            to_port: 80,
        };
        world.change(|it| {
            it.overlays[0].forwards = [Protocol::Tcp, Protocol::Udp].map(forward).into()
        });
        let guest = world.guest(1, 1, 2);
        let (listener, server, client) = (guest.listen(80), guest.udp(80), world.outside.udp(0));
        for (node, source) in world.nodes.iter().zip(["192.0.2.100", "10.88.1.253"]) {
            let to = format!("{}:8080", node.config.address);
            let connection = world.outside.connect(&to, &listener);
            connection.assert_works();
            assert_eq!(connection.source.ip().to_string(), source);
            for from in &world.nodes {
                from.host.connect(&to, &listener).assert_works();
            }
            client.send_to(b"x", &to).unwrap();
            server.send_to(b"y", server.recv_from(&mut [0]).unwrap().1).unwrap();
            assert_eq!(client.recv_from(&mut [0]).unwrap().1.to_string(), to);
        }
    });
}

#[test]
#[ignore = "needs root and the network programs"]
fn another_node_takes_over_the_gateway() {
    isolated(|mut world| {
        world.add_network(1, true);
        let guest = world.guest(1, 1, 2);
        let login = world.nodes[1].host.connect("10.88.1.2:22", &guest.listen(22));
        let listener = world.outside.listen(80);
        guest.connect("192.0.2.100:80", &listener);

        sh("ip link set n1 down");
        world.nodes[1].config.overlays[0].is_gateway = true;
        assert_eq!(world.nodes[1].apply(), [""; 0]);
        // The guest sends nothing, so only a gratuitous ARP can update its neighbour table.
        let knows = || guest.sh("ip neighbour show 10.88.1.1").contains("06:62:c0:00:02:02");
        eventually("the guest learns of the new gateway", knows);
        assert_eq!(guest.connect("192.0.2.100:80", &listener).source.ip().to_string(), "192.0.2.2");
        guest.dhcp().unwrap();
        login.assert_works();

        let old = &mut world.nodes[0];
        old.config.overlays[0].is_gateway = false;
        assert_eq!(old.apply(), [""; 0]);
        let addresses = old.host.sh("ip -brief address show dev bwbr1");
        assert!(addresses.ends_with(" 10.88.1.254/24") && !addresses.contains("10.88.1.1/"));
        assert_eq!(old.host.sh("ss -Hlun sport = 67"), "");
    });
}
