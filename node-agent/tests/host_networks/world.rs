//! Two nodes, an outside host and guests, each in a network namespace that the test makes.
//!
//! ```text
//!   outside 192.0.2.100 -- switch --+-- n1 192.0.2.1 -- guests, on veths
//!                                   +-- n2 192.0.2.2 -- guests
//! ```

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

use bellwether_agent::networks::{Config, Lease, Networks, Overlay};
pub use bellwether_test_support::wait::eventually;
use bellwether_types::Mac;
use bellwether_types::network::tap_prefix;
use rustix::thread::move_into_link_name_space;

pub const LONG: Duration = Duration::from_secs(10);
/// How long to wait for traffic that must not arrive. Allowed traffic takes about a millisecond.
const SHORT: Duration = Duration::from_millis(300);
const INSIDE: &str = "BELLWETHER_TEST_IN_NAMESPACES";

/// The restrictions of the agent's systemd unit that `setpriv` can impose.
const AS_THE_AGENT: &str = "setpriv --no-new-privs --bounding-set -audit_control,-audit_write,\
    -block_suspend,-linux_immutable,-mac_admin,-mac_override,-syslog,-sys_boot,-sys_module,\
    -sys_pacct,-sys_time,-sys_tty_config,-wake_alarm";

const DHCP_SCRIPT: &str = r#"#!/bin/sh
[ "$1" = bound ] || exit 0
ip address replace "$ip/$mask" dev eth0
ip link set eth0 mtu "$mtu"
[ -z "$router" ] || ip route replace default via "$router"
echo "$ip/$mask router=$router dns=$dns mtu=$mtu domain=$domain"
"#;

/// Runs the calling test again in new namespaces. When the namespaces are destroyed, every dnsmasq that the test has
/// started is killed.
pub fn isolated(body: impl FnOnce(World)) {
    if std::env::var_os(INSIDE).is_some() {
        return body(World::new());
    }
    let test = std::thread::current().name().unwrap().to_owned();
    let output = Command::new("unshare")
        .args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"])
        .args(AS_THE_AGENT.split(' '))
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", &test, "--include-ignored", "--nocapture"])
        .env(INSIDE, "1")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}

/// Runs a shell command, and returns its output if it succeeds.
fn shell(command: &str) -> Result<String, String> {
    let script = format!("PATH=$PATH:/usr/sbin; {command}");
    let output = Command::new("sh").args(["-ec", &script]).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    let failure = || format!("{command}: {}", text(&output.stderr));
    output.status.success().then(|| text(&output.stdout)).ok_or_else(failure)
}

pub fn sh(command: &str) -> String {
    shell(command).unwrap()
}

/// A network namespace.
#[derive(Clone)]
pub struct Host(pub String);

impl Host {
    pub fn new(name: &str) -> Self {
        sh(&format!("ip netns add {name}; ip -n {name} link set lo up"));
        Self(name.to_owned())
    }

    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let namespace = File::open(format!("/run/netns/{}", self.0)).unwrap();
        let inside = || {
            move_into_link_name_space(namespace.as_fd(), None).unwrap();
            work()
        };
        std::thread::scope(|scope| scope.spawn(inside).join().unwrap())
    }

    pub fn try_sh(&self, command: &str) -> Result<String, String> {
        self.enter(|| shell(command))
    }

    pub fn sh(&self, command: &str) -> String {
        self.try_sh(command).unwrap()
    }

    /// Gets a DHCP lease. Returns a line with its address, router, DNS servers, MTU and domain.
    pub fn dhcp(&self) -> Result<String, String> {
        self.try_sh("busybox udhcpc -i eth0 -f -q -n -t 2 -T 1 -s /run/dhcp-script")
    }

    pub fn pings(&self, address: &str) -> bool {
        self.try_sh(&format!("ping -c 1 -W 0.5 {address}")).is_ok()
    }

    pub fn listen(&self, port: u16) -> TcpListener {
        self.enter(|| TcpListener::bind(("0.0.0.0", port)).unwrap())
    }

    pub fn udp(&self, port: u16) -> UdpSocket {
        let socket = self.enter(|| UdpSocket::bind(("0.0.0.0", port)).unwrap());
        socket.set_read_timeout(Some(SHORT)).unwrap();
        socket
    }

    pub fn connect(&self, to: &str, listener: &TcpListener) -> Connection {
        let address = to.parse().unwrap();
        let client = self.enter(|| TcpStream::connect_timeout(&address, LONG));
        let client = client.unwrap_or_else(|error| panic!("{} to {to}: {error}", self.0));
        let (server, source) = listener.accept().unwrap();
        Connection { client, server, source }
    }

    /// Whether a connection attempt times out. A refused connection does not count as blocked, because it has reached
    /// its destination.
    pub fn is_blocked(&self, to: &str) -> bool {
        let result = self.enter(|| TcpStream::connect_timeout(&to.parse().unwrap(), SHORT));
        result.is_err_and(|error| error.kind() == std::io::ErrorKind::TimedOut)
    }
}

pub struct Connection {
    client: TcpStream,
    server: TcpStream,
    /// The client's address, as the server sees it.
    pub source: SocketAddr,
}

impl Connection {
    /// Sends several full segments each way.
    pub fn assert_works(&self) {
        assert!(carries(&self.client, &self.server, LONG), "nothing reaches the server");
        assert!(carries(&self.server, &self.client, LONG), "nothing reaches the client");
    }

    pub fn is_cut(&self) -> bool {
        !carries(&self.client, &self.server, SHORT) && !carries(&self.server, &self.client, SHORT)
    }
}

fn carries(mut from: &TcpStream, mut to: &TcpStream, timeout: Duration) -> bool {
    let mut data = [7; 8000];
    to.set_read_timeout(Some(timeout)).unwrap();
    from.write_all(&data).unwrap();
    to.read_exact(&mut data).is_ok()
}

pub fn mac(network: u8, last: u8) -> Mac {
    Mac([2, 0, 0, 0, network, last])
}

pub struct Node {
    pub host: Host,
    pub config: Config,
}

impl Node {
    pub fn record(&self) -> String {
        format!("/run/record-{}", self.host.0)
    }

    /// Applies the configuration as an agent that has just started, and returns the problems.
    pub fn apply(&self) -> Vec<String> {
        let problems = self.host.enter(|| Networks::new(self.record().into()).apply(&self.config));
        problems.iter().map(ToString::to_string).collect()
    }

    pub fn dnsmasq(&self, network: u8) -> String {
        sh(&format!("cat {}/{network}/dnsmasq.pid", self.record()))
    }
}

pub struct World {
    pub nodes: [Node; 2],
    pub outside: Host,
}

impl World {
    fn new() -> Self {
        sh("mount -t tmpfs tmpfs /run; mount -t sysfs none /sys");
        sh("ip link add switch up type bridge");
        fs::write("/run/dhcp-script", DHCP_SCRIPT).unwrap();
        fs::set_permissions("/run/dhcp-script", fs::Permissions::from_mode(0o700)).unwrap();
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
        let on_switch = |name: &str, last: u8| {
            let host = Host::new(name);
            sh(&format!(
                "ip link add {name} up master switch type veth peer name eth0 netns {name}"
            ));
            host.sh(&format!("ip address add 192.0.2.{last}/24 dev eth0; ip link set eth0 up"));
            host
        };
        let address = |last: u8| IpAddr::from([192, 0, 2, last]);
        let nodes = [1, 2].map(|number| {
            let config = Config {
                address: address(number),
                peers: vec![address(3 - number)],
                overlays: Vec::new(),
                filters: Vec::new(),
                protected: vec![address(1), address(2)],
            };
            Node { host: on_switch(&format!("n{number}"), number), config }
        });
        Self { nodes, outside: on_switch("outside", 100) }
    }

    /// Adds the network `netN`, 10.88.N.0/24, with its gateway on n1 and leases for `vm2` to `vm4`.
    pub fn add_network(&mut self, id: u8, nat: bool) {
        let lease = |last| Lease {
            mac: mac(id, last),
            address: [10, 88, id, last].into(),
            name: format!("vm{last}"),
        };
        for (index, node) in (0..).zip(&mut self.nodes) {
            node.config.overlays.push(Overlay {
                name: format!("net{id}"),
                id: id.into(),
                vni: 0x62_0000 + u32::from(id),
                nat,
                subnet: format!("10.88.{id}.0/24").parse().unwrap(),
                gateway_address: [10, 88, id, 1].into(),
                is_gateway: index == 0,
                node_address: nat.then(|| [10, 88, id, 254 - index].into()),
                mtu: 1450,
                leases: (2..=4).map(lease).collect(),
                forwards: Vec::new(),
            });
        }
        self.change(|_| {});
    }

    pub fn change(&mut self, change: impl Fn(&mut Config)) {
        for node in &mut self.nodes {
            change(&mut node.config);
            assert_eq!(node.apply(), [""; 0]);
        }
    }

    /// Connects a new guest, which has no IP address yet, to a node's bridge. The bridge port is named like a VMM's tap
    /// device.
    pub fn plug(&self, node: usize, network: u8, last: u8) -> Host {
        let (name, mac) = (format!("vm{network}-{last}"), mac(network, last));
        let (guest, tap) = (Host::new(&name), tap_prefix(mac));
        self.nodes[node].host.sh(&format!(
            "ip link add {tap}0 up master bwbr{network} type veth peer name eth0 address {mac} netns {name}"
        ));
        guest.sh("ip link set eth0 up");
        guest
    }

    pub fn guest(&self, node: usize, network: u8, last: u8) -> Host {
        let guest = self.plug(node, network, last);
        guest.dhcp().unwrap();
        guest
    }

    /// Moves a guest's port from n1 to n2, and has the guest announce itself.
    pub fn migrate(&self, guest: &Host, network: u8, last: u8) {
        let tap = tap_prefix(mac(network, last));
        self.nodes[0].host.sh(&format!("ip link set {tap}0 netns n2"));
        self.nodes[1].host.sh(&format!("ip link set {tap}0 name {tap}1 master bwbr{network} up"));
        guest.sh(&format!("busybox arping -U -c 1 -w 1 -I eth0 10.88.{network}.{last}"));
    }
}
