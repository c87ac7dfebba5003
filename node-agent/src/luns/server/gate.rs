//! The gate: a rule of nftables that lets the server send only shortly after it has confirmed its reservation.
//!
//! A preempted NFS server would answer reads and locks from memory, and fail writes. The kernel keeps both timers of the
//! gate, so it closes in time even if this process or the whole host stalls at any instruction:
//!
//! ```text
//!   ask ------ the LUN confirms ------ open
//!    |<----------- gate_ms ------------>|<------ gate_ms ------>| closed
//! ```
//!
//! Both signals are datagrams on the loopback interface. Each path has its own socket, and so its own first timer.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::OnceLock;
use std::time::Instant;

use bellwether_ceph::host::{command, run};
use bellwether_types::lun::LunTimes;
use parking_lot::Mutex;

use super::host::Host;
use crate::luns::error::{Context, Result};
use crate::luns::network::{Network, bring_up, ip};

pub const INTERFACE: &str = "lun0";
const ASK_PORT: u16 = 1;
const OPEN_PORT: u16 = 2;

fn rules(gate_ms: u64) -> String {
    format!(
        r#"table netdev gate {{
            set asked {{ type inet_service; flags dynamic, timeout; timeout {gate_ms}ms; }}
            set open {{ type mark; flags dynamic, timeout; timeout {gate_ms}ms; }}
            chain signals {{
                type filter hook egress device "lo" priority 0;
                udp dport {ASK_PORT} update @asked {{ udp sport }}
                udp dport {OPEN_PORT} udp sport @asked update @open {{ meta mark }}
            }}
            chain frames {{
                type filter hook egress device "{INTERFACE}" priority 0; policy drop;
                meta mark @open accept
            }}
        }}"#
    )
}

pub struct Gate {
    /// When it was first opened.
    opened: OnceLock<Instant>,
    is_removed: Mutex<bool>,
}

impl Gate {
    /// Creates the server's interface behind a closed gate.
    pub fn create(host: &Host, network: Network, times: LunTimes) -> Result<Self> {
        host.create_interface(INTERFACE)?;
        ip(&["link", "set", "lo", "up"])?;
        run(command("nft").arg(rules(times.gate_ms)))?;
        bring_up(INTERFACE, network.server())?;
        Ok(Self { opened: OnceLock::new(), is_removed: Mutex::new(false) })
    }

    pub fn opened(&self) -> Option<Instant> {
        self.opened.get().copied()
    }

    pub fn is_removed(&self) -> bool {
        *self.is_removed.lock()
    }

    /// Closes it permanently.
    pub fn remove(&self) -> Result<()> {
        let mut is_removed = self.is_removed.lock();
        if !*is_removed {
            ip(&["link", "delete", INTERFACE])?;
            *is_removed = true;
        }
        Ok(())
    }

    /// Opens the gate for a moment, if `confirm` succeeds in time. `signals` is from [`signal_socket`].
    pub fn open_if(&self, signals: &UdpSocket, confirm: impl FnOnce() -> Result<()>) -> Result<()> {
        let signal =
            |port| signals.send_to(&[], (Ipv4Addr::LOCALHOST, port)).at("signal", "the gate");
        signal(ASK_PORT)?;
        confirm()?;
        signal(OPEN_PORT)?;
        self.opened.get_or_init(Instant::now);
        Ok(())
    }
}

/// A socket for one thread.
pub fn signal_socket() -> Result<UdpSocket> {
    UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).at("open", "a UDP socket")
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Takes the rules, and prints after each step whether a frame can leave.
    const STEPS: &str = r#"
        ip link set lo up; ip link add lun0 type veth peer name peer; ip link set peer up
        nft "$1"; ip link set lun0 up; ip address add 192.0.2.1/24 dev lun0
        ip neighbour add 192.0.2.2 lladdr 2:0:0:0:0:2 dev lun0
        exec python3 -c '
import socket, time
def udp(): return socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
def sent(): return int([it for it in open("/proc/net/dev") if "lun0" in it][0].split()[10])
def state():
    before = sent()
    try: udp().sendto(b"", ("192.0.2.2", 9))
    except OSError: pass
    return "open" if sent() > before else "closed"
def signal(sender, port): sender.sendto(b"", ("127.0.0.1", port))
one, other = udp(), udp()
print(state())
signal(one, 1); signal(other, 2); print(state())
signal(one, 2); print(state())
deadline = time.monotonic() + 30
while state() == "open" and time.monotonic() < deadline: time.sleep(0.05)
signal(one, 2); print(state())
signal(one, 1); signal(one, 2); print(state())
'"#;

    #[test]
    #[ignore = "needs a kernel with egress filters"]
    fn the_gate_opens_only_for_a_timely_confirmation_and_closes_by_itself() {
        let mut unshare = Command::new("unshare");
        unshare.args(["--map-root-user", "--net", "sh", "-ec", STEPS, "sh", &rules(2000)]);
        let output = unshare
            .env("PATH", format!("{}:/usr/sbin", std::env::var("PATH").unwrap()))
            .output()
            .unwrap();
        let states = String::from_utf8_lossy(&output.stdout);
        assert_eq!(states, "closed\nclosed\nopen\nclosed\nopen\n", "{output:?}");
    }
}
