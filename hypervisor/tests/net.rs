//! Taps on a real bridge: VLANs, existing taps, rate limits and MAC spoofing.

use std::num::NonZeroU16;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::attack::{AVAILABLE, DATA, Descriptor, NEXT, RAM, WRITE, at, queue, used, write_queue};
use crate::common::{Config, Vmm};
use bellwether_memory::GuestRam;
use bellwether_proto::v1::Nic;
use bellwether_test_support::own_network::{in_a_network_of_its_own, run};
use bellwether_test_support::wait::{eventually, retry_every};
use bellwether_types::vm::{NicOptions, NicSpec};
use bellwether_types::{LinkState, Mac};
use bellwether_vmm::base::gate::{Gate, Hold};
use bellwether_vmm::devices::net::{Net, Tap, TapError, queues_of};
use bellwether_vmm::devices::pci::PciDevice;
use bellwether_vmm::devices::saved::SavedDevice;
use bellwether_vmm::devices::virtio::{Link, Msix, VirtioDevice, VirtioPci};
use bellwether_vmm::kvm::Vm;
use vm_memory::{Bytes, GuestAddress};

const LONG: Duration = Duration::from_secs(30);
const SOON: Duration = Duration::from_millis(20);

fn ip(words: &str) {
    run(Command::new("ip").args(words.split(' ')));
}

/// Builds a broadcast frame from this MAC address, preceded by an empty virtio header. The payload repeats the byte
/// `mark`, by which tests recognise the frame.
pub fn packet(from: Mac, mark: u8) -> Vec<u8> {
    let frame = [&[0; 12][..], &[0xff; 6], &from.0, &[0x88, 0xb5], &[mark; 50]].concat();
    assert_eq!(frame.len(), 76);
    frame
}

/// Returns the identifying payload byte of the next test packet, or `None` if no packet arrives by the deadline.
pub fn next_mark(tap: &Tap, by: Instant) -> Option<u8> {
    let mut buffer = [0; 2048];
    while Instant::now() < by {
        match tap.receive(&mut buffer).unwrap() {
            Some(76) if buffer[24..26] == [0x88, 0xb5] => return Some(buffer[26]),
            _ => std::thread::yield_now(),
        }
    }
    None
}

fn mac(last: u8) -> Mac {
    Mac([2, 0, 0, 0, 0, last])
}

#[test]
fn a_vlan_is_refused_on_a_bridge_that_does_not_filter() {
    in_a_network_of_its_own("a_vlan_is_refused_on_a_bridge_that_does_not_filter", || {
        assert!(matches!(Tap::plug("br0", NonZeroU16::new(7)), Err(TapError::NoVlans(_))));
    });
}

#[test]
#[ignore = "needs a kernel with VLAN filtering"]
fn nics_receive_frames_only_from_their_own_vlan() {
    in_a_network_of_its_own("nics_receive_frames_only_from_their_own_vlan", || {
        ip("link set br0 type bridge vlan_filtering 1");
        let taps = [7, 7, 8, 0].map(|vlan| Tap::plug("br0", NonZeroU16::new(vlan)).unwrap());
        taps.iter().for_each(|tap| tap.set_up(true).unwrap());
        // A bridge port starts forwarding shortly after it comes up.
        let begun = Instant::now();
        while next_mark(&taps[1], Instant::now() + Duration::from_millis(10)) != Some(1) {
            assert!(begun.elapsed() < LONG, "nothing arrives in the same VLAN");
            taps[0].send(&packet(mac(1), 1)).unwrap();
        }
        taps[2].send(&packet(mac(3), 2)).unwrap();
        taps[3].send(&packet(mac(4), 3)).unwrap();
        taps[0].send(&packet(mac(1), 4)).unwrap();
        // Delivery is in order, so a packet from another VLAN would arrive before this one.
        while let Some(mark) = next_mark(&taps[1], begun + LONG) {
            assert!(mark == 1 || mark == 4, "{mark}");
            if mark == 4 {
                break;
            }
        }
        for other in &taps[2..] {
            assert_eq!(next_mark(other, Instant::now() + Duration::from_millis(20)), None);
        }
    });
}

#[test]
#[ignore = "needs a kernel with isolated bridge ports"]
fn isolated_nics_receive_from_all_but_each_other() {
    in_a_network_of_its_own("isolated_nics_receive_from_all_but_each_other", || {
        let tap = |words: &str| {
            let nic: NicSpec = words.parse().unwrap();
            Tap::of(&nic, 1).map(|mut taps| taps.remove(0))
        };
        let first = tap("bridge=br0,isolated=yes").unwrap();
        let second = tap("bridge=br0,isolated=yes").unwrap();
        let ordinary = tap("bridge=br0").unwrap();
        let begun = Instant::now();
        let arrives = |from: &Tap, to: &Tap, mark| {
            while next_mark(to, Instant::now() + SOON) != Some(mark) {
                assert!(begun.elapsed() < LONG, "packet {mark} does not arrive");
                from.send(&packet(mac(mark), mark)).unwrap();
            }
        };
        [&first, &second, &ordinary].iter().for_each(|tap| tap.set_up(true).unwrap());
        for (from, to, [open, secret, last]) in
            [(&first, &second, [1, 2, 3]), (&second, &first, [4, 5, 6])]
        {
            arrives(&ordinary, to, open);
            arrives(from, &ordinary, secret);
            ordinary.send(&packet(mac(last), last)).unwrap();
            // Packets are delivered in order. So if the packet `secret` leaked from the other isolated NIC, it would
            // arrive before the packet `last`.
            while let Some(mark) = next_mark(to, begun + LONG) {
                assert_ne!(mark, secret);
                if mark == last {
                    break;
                }
            }
        }
    });
}

#[test]
fn an_existing_tap_has_one_user_at_a_time() {
    in_a_network_of_its_own("an_existing_tap_has_one_user_at_a_time", || {
        assert!(matches!(Tap::take("tap7"), Err(TapError::NoTap(_))));
        assert!(matches!(Tap::take("br0"), Err(TapError::Kind(_))));
        ip("tuntap add tap7 mode tap");
        let first = Tap::take("tap7").unwrap();
        assert_eq!(first.name(), "tap7");
        assert!(matches!(Tap::take("tap7"), Err(TapError::InUse(_))));
        drop(first);
        Tap::take("tap7").unwrap();
    });
}

struct TestNic {
    net: Net,
    ram: Arc<GuestRam>,
    gate: Arc<Gate>,
    _vm: Vm,
}

impl TestNic {
    fn new(options: &NicOptions) -> Self {
        Self::with_pairs(1, options)
    }

    fn with_pairs(pairs: usize, options: &NicOptions) -> Self {
        let ram = Arc::new(GuestRam::new(RAM).unwrap());
        let vm = Vm::new(&ram).unwrap();
        let queues = queues_of(pairs);
        let link = Link::new(Msix::new(Arc::clone(&vm.irq), queues + 1).unwrap(), queues);
        let gate = Arc::new(Gate::new());
        gate.release(Hold::NotStarted);
        let taps = Tap::of(&"bridge=br0".parse().unwrap(), pairs).unwrap();
        let net =
            Net::new(taps, mac(9), options, ram.memory().clone(), Arc::clone(&gate), link).unwrap();
        net.connect();
        Self { net, ram, gate, _vm: vm }
    }

    fn status(&self) -> u16 {
        let mut status = [0; 2];
        self.net.read_config(6, &mut status);
        u16::from_le_bytes(status)
    }

    fn wait_status(&self, wanted: u16) {
        retry_every(Duration::ZERO, "the NIC's status", LONG, || {
            let status = self.status();
            anyhow::ensure!(status == wanted, "it stays {status}");
            Ok(Some(()))
        })
        .unwrap();
    }

    /// Activates only the queue `number`, submits one chain to it, and waits for the completion. Then deactivates the
    /// queue again.
    fn serve(&self, number: usize, chain: &[Descriptor]) {
        let activate = |only: Option<usize>| {
            let queues = (0..self.net.queue_sizes().len()).map(|it| (only == Some(it)).then(queue));
            self.net.activate(1 << 32 | 1 << 22, queues.collect());
        };
        write_queue(&self.ram, chain, &[0], 1);
        activate(Some(number));
        eventually(&format!("the NIC does not serve queue {number}"), || used(&self.ram) != 0);
        activate(None);
    }

    /// Sends packets as the guest, and waits until the NIC has consumed them.
    fn send(&self, packets: &[Vec<u8>]) {
        let places = (0u64..).map(|index| DATA + index * 0x1000);
        let table: Vec<_> = places
            .zip(packets)
            .map(|(place, packet)| {
                self.ram.memory().write_slice(packet, GuestAddress(place)).unwrap();
                at(place, packet.len() as u32, 0, 0)
            })
            .collect();
        let heads: Vec<u16> = (0..packets.len() as u16).collect();
        write_queue(&self.ram, &table, &heads, heads.len() as u16);
        self.net.activate(1 << 32, vec![None, Some(queue())]);
        eventually("the NIC does not accept the packets", || {
            usize::from(used(&self.ram)) >= packets.len()
        });
        self.net.reset();
    }
}

#[test]
fn frames_with_a_spoofed_mac_address_are_dropped() {
    in_a_network_of_its_own("frames_with_a_spoofed_mac_address_are_dropped", || {
        let listener = Tap::plug("br0", None).unwrap();
        listener.set_up(true).unwrap();
        let nic = TestNic::new(&NicOptions::default());
        let begun = Instant::now();
        let received = loop {
            nic.send(&[packet(mac(5), 1), packet(mac(9), 2), vec![0; 13]]);
            if let Some(mark) = next_mark(&listener, Instant::now() + Duration::from_millis(10)) {
                break mark;
            }
            assert!(begun.elapsed() < LONG, "nothing arrives");
        };
        assert_eq!(received, 2);
        let options: NicOptions = "bridge=br0,spoofing=allow".parse::<NicSpec>().unwrap().options;
        let nic = TestNic::new(&options);
        while next_mark(&listener, Instant::now() + Duration::from_millis(10)) != Some(1) {
            assert!(begun.elapsed() < LONG, "a NIC that may spoof cannot");
            nic.send(&[packet(mac(5), 1)]);
        }
    });
}

#[test]
fn nic_sends_frames_only_while_its_link_is_up() {
    in_a_network_of_its_own("nic_sends_frames_only_while_its_link_is_up", || {
        let listener = Tap::plug("br0", None).unwrap();
        listener.set_up(true).unwrap();
        let nic = TestNic::new(&NicOptions { link: LinkState::Down, ..NicOptions::default() });
        nic.send(&[packet(mac(9), 1)]);
        assert_eq!((nic.status(), next_mark(&listener, Instant::now() + SOON)), (0, None));
        nic.net.set_link(LinkState::Up);
        let begun = Instant::now();
        while next_mark(&listener, Instant::now() + SOON) != Some(2) {
            assert!(begun.elapsed() < LONG, "nothing arrives");
            nic.send(&[packet(mac(9), 2)]);
        }
        nic.net.set_link(LinkState::Down);
        assert_eq!(nic.status(), 0);
    });
}

#[test]
fn a_frame_leaves_only_after_the_sync_that_covers_it() {
    in_a_network_of_its_own("a_frame_leaves_only_after_the_sync_that_covers_it", || {
        let listener = Tap::plug("br0", None).unwrap();
        listener.set_up(true).unwrap();
        let nic = TestNic::new(&NicOptions::default());
        let (begun, soon) = (Instant::now(), || next_mark(&listener, Instant::now() + SOON));
        while soon().is_none() {
            assert!(begun.elapsed() < LONG, "nothing arrives");
            nic.send(&[packet(mac(9), 9)]);
        }
        while soon().is_some() {}

        let table = [1, 2].map(|mark: u8| {
            let place = DATA + u64::from(mark) * 0x1000;
            nic.ram.memory().write_slice(&packet(mac(9), mark), GuestAddress(place)).unwrap();
            at(place, 76, 0, 0)
        });
        write_queue(&nic.ram, &table, &[0, 1], 0);
        nic.net.activate(1 << 32, vec![None, Some(queue())]);
        let offer = |count: u16| {
            nic.ram.memory().write_obj(count, GuestAddress(AVAILABLE + 2)).unwrap();
            nic.net.queue_events()[1].write(1).unwrap();
        };
        let cut = || {
            let _frozen = nic.gate.freeze(|| false);
            nic.gate.barrier.cut();
        };
        cut();
        offer(1);
        nic.gate.barrier.acknowledge();
        assert_eq!(soon(), None, "the first sync did not have it");
        cut();
        offer(2);
        assert_eq!(soon(), None, "the second sync is not acknowledged");
        nic.gate.barrier.acknowledge();
        assert_eq!((next_mark(&listener, begun + LONG), soon()), (Some(1), None));
        nic.gate.barrier.open();
        assert_eq!(next_mark(&listener, begun + LONG), Some(2));
    });
}

fn sysfs(interface: &str, name: &str) -> String {
    std::fs::read_to_string(format!("/sys/class/net/{interface}/{name}")).unwrap().trim().into()
}

#[test]
fn a_bridge_keeps_its_mtu_and_its_address() {
    in_a_network_of_its_own("a_bridge_keeps_its_mtu_and_its_address", || {
        // Simulate the host's NIC. A bridge adopts the lowest MAC address of its ports, so give this port a high
        // address.
        ip("tuntap add uplink mode tap");
        ip("link set uplink address fc:ff:ff:00:00:01 mtu 9000 master br0");
        for ends in [1, 2, 1] {
            let taps = Tap::of(&"bridge=br0".parse().unwrap(), ends).unwrap();
            assert_eq!([sysfs("br0", "mtu"), sysfs(taps[0].name(), "mtu")], ["9000"; 2]);
            assert_eq!(sysfs("br0", "address"), "fc:ff:ff:00:00:01");
        }
        // Guests on the same host can still exchange full-size frames when the uplink is a tunnel with a smaller MTU.
        ip("link set uplink mtu 1450");
        let tap = Tap::plug("br0", None).unwrap();
        assert_eq!([sysfs("br0", "mtu"), sysfs(tap.name(), "mtu")], ["1450", "1500"]);
    });
}

#[test]
fn taps_are_named_after_their_nic() {
    in_a_network_of_its_own("taps_are_named_after_their_nic", || {
        let nic = NicSpec { mac: Some(mac(9)), .."bridge=br0".parse().unwrap() };
        let taps: Vec<_> = (0..10).map(|digit| Tap::of(&nic, 2 - digit % 2).unwrap()).collect();
        for (digit, ends) in taps.iter().enumerate() {
            assert!(ends.iter().all(|end| end.name() == format!("bw020000000009{digit}")));
        }
        assert!(matches!(Tap::of(&nic, 2), Err(TapError::NoName(_))));
    });
}

#[test]
fn a_jumbo_frame_arrives_whole_or_not_at_all() {
    in_a_network_of_its_own("a_jumbo_frame_arrives_whole_or_not_at_all", || {
        ip("link set br0 mtu 9000");
        let peer = Tap::plug("br0", None).unwrap();
        peer.set_up(true).unwrap();
        let nic = TestNic::new(&NicOptions::default());
        let begun = Instant::now();
        while !peer.is_forwarding() || next_mark(&peer, Instant::now() + SOON) != Some(3) {
            assert!(begun.elapsed() < LONG, "the bridge does not forward");
            nic.send(&[packet(mac(9), 3)]);
        }
        let mut jumbo = packet(mac(1), 1);
        jumbo.resize(12 + 14 + 9000, 1);
        let byte =
            |at: usize| nic.ram.memory().read_obj::<u8>(GuestAddress(DATA + at as u64)).unwrap();
        // Sends a jumbo frame (payload byte 1) and a small one (payload byte 2). Returns the payload byte of the first
        // frame that the NIC delivers.
        let receive = |buffer_bytes| {
            peer.send(&jumbo).unwrap();
            peer.send(&packet(mac(1), 2)).unwrap();
            loop {
                nic.serve(0, &[at(DATA, buffer_bytes, WRITE, 0)]);
                if [byte(24), byte(25)] == [0x88, 0xb5] {
                    return byte(26);
                }
            }
        };
        assert_eq!(receive(1526), 2, "a truncated frame was delivered");
        assert_eq!((receive(9026), byte(jumbo.len() - 1)), (1, 1));
    });
}

#[test]
fn a_nic_is_announced_when_stp_lets_its_port_forward() {
    in_a_network_of_its_own("a_nic_is_announced_when_stp_lets_its_port_forward", || {
        let listener = Tap::plug("br0", None).unwrap();
        listener.set_up(true).unwrap();
        ip("link set br0 type bridge forward_delay 3000 stp_state 1");
        let nic = TestNic::new(&NicOptions::default());
        nic.net.activate(1 << 32, vec![None, None, None]);
        assert_ne!(sysfs("bw1", "brport/state"), "3", "STP holds a new port");
        // Simulate the end of STP's forward delay, by putting the port into the forwarding state.
        ip("link set br0 type bridge stp_state 0");
        ip("link set bw1 type bridge_slave state 3");
        let mut frame = [0; 2048];
        eventually("no RARP arrives", || {
            listener.receive(&mut frame).unwrap().is_some() && frame[24..26] == [0x80, 0x35]
        });
        assert_eq!(frame[18..24], mac(9).0);
    });
}

#[test]
fn a_nic_obeys_its_rate_limit() {
    in_a_network_of_its_own("a_nic_obeys_its_rate_limit", || {
        // The limit is 125,000 bytes per second, with a burst of a tenth of that.
        let nic = TestNic::new(&NicOptions { mbit_s: 1, ..NicOptions::default() });
        let begun = Instant::now();
        let large: Vec<u8> = packet(mac(9), 1).into_iter().chain([0; 1400]).collect();
        for _ in 0..3 {
            nic.send(&vec![large.clone(); 16]);
        }
        // The minimum time: 70,848 bytes at 125,000 bytes per second, minus the burst and the last packet.
        assert!(begun.elapsed() >= Duration::from_millis(430), "{:?}", begun.elapsed());
    });
}

/// Sets the number of queue pairs through the control queue. Returns whether the NIC accepted it.
fn command(nic: &TestNic, pairs: u16) -> bool {
    let [low, high] = pairs.to_le_bytes();
    nic.ram.memory().write_slice(&[4, 0, low, high, 0xff], GuestAddress(DATA)).unwrap();
    nic.serve(4, &[at(DATA, 4, NEXT, 1), at(DATA + 4, 1, WRITE, 0)]);
    nic.ram.memory().read_obj::<u8>(GuestAddress(DATA + 4)).unwrap() == 0
}

#[test]
fn a_flow_is_received_on_the_queue_pair_that_last_sent_it() {
    in_a_network_of_its_own("a_flow_is_received_on_the_queue_pair_that_last_sent_it", || {
        let listener = Tap::plug("br0", None).unwrap();
        listener.set_up(true).unwrap();
        let nic = TestNic::with_pairs(2, &NicOptions::default());
        assert_eq!(
            (nic.net.queue_sizes().len(), command(&nic, 0), command(&nic, 3)),
            (5, false, false)
        );
        assert!(command(&nic, 2));
        // A bridge port starts forwarding shortly after it comes up.
        let begun = Instant::now();
        let send = |queue| {
            nic.ram.memory().write_slice(&packet(mac(9), 1), GuestAddress(DATA)).unwrap();
            nic.serve(queue, &[at(DATA, 76, 0, 0)]);
        };
        while next_mark(&listener, Instant::now() + SOON).is_none() {
            assert!(begun.elapsed() < LONG, "the second pair sends nothing");
            send(3);
        }
        // The kernel treats all test packets as one flow, so it delivers each packet to the queue pair that last
        // transmitted.
        for (pairs, by, queue) in [(2, 3, 2), (2, 1, 0), (2, 3, 2), (1, 1, 0)] {
            assert!(command(&nic, pairs));
            send(by);
            listener.send(&packet(mac(1), 7)).unwrap();
            let mark = || {
                nic.serve(queue, &[at(DATA, 2048, WRITE, 0)]);
                nic.ram.memory().read_obj::<u8>(GuestAddress(DATA + 26)).unwrap()
            };
            while mark() != 7 {
                assert!(begun.elapsed() < LONG, "nothing arrives by queue {queue}");
            }
        }
    });
}

/// The feature bits for the control queue and guest announcements. `UP` and `ANNOUNCE` are bits of the NIC's status.
const CAN_ANNOUNCE: u64 = 1 << 32 | 1 << 17 | 1 << 21;
const UP: u16 = 1;
const ANNOUNCE: u16 = 2;

/// Puts the acknowledgement of an announcement request into the control queue.
fn acknowledge(ram: &GuestRam) {
    ram.memory().write_slice(&[3, 0, 0xff], GuestAddress(DATA)).unwrap();
    write_queue(ram, &[at(DATA, 2, NEXT, 1), at(DATA + 2, 1, WRITE, 0)], &[0], 1);
}

#[test]
fn a_restored_nic_asks_its_guest_to_announce_itself() {
    in_a_network_of_its_own("a_restored_nic_asks_its_guest_to_announce_itself", || {
        let source = TestNic::new(&NicOptions::default());
        source.net.activate(CAN_ANNOUNCE, vec![None, None, Some(queue())]);
        assert_eq!(source.status(), UP, "a booting guest announces itself");
        let state = source.net.save();
        let target = TestNic::new(&NicOptions::default());
        target.net.restore(&state).unwrap();
        target.net.connect();
        target.wait_status(UP | ANNOUNCE);

        // If the NIC is saved before the driver acknowledges the request for an announcement, that request stays
        // pending.
        let state = target.net.save();
        let third = TestNic::new(&NicOptions { link: LinkState::Down, ..NicOptions::default() });
        third.net.restore(&state).unwrap();
        assert_eq!(third.status(), ANNOUNCE);
        acknowledge(&third.ram);
        third.net.queue_events()[2].write(1).unwrap();
        third.wait_status(0);
        assert_eq!(third.ram.memory().read_obj::<u8>(GuestAddress(DATA + 2)).unwrap(), 0);

        // The guest queued this acknowledgement before the restore. It answers the previous host's request for an
        // announcement, not the new one.
        let fourth = TestNic::new(&NicOptions::default());
        acknowledge(&fourth.ram);
        fourth.net.restore(&state).unwrap();
        fourth.net.connect();
        eventually("the NIC misses its driver's notification", || used(&fourth.ram) != 0);
        fourth.wait_status(UP | ANNOUNCE);
    });
}

/// If the saved NIC had no control queue, the restored NIC must not have one either, because its driver has never seen
/// it. The NIC must then not offer guest announcements, which need that queue.
#[test]
fn a_restored_nic_keeps_the_queue_count_that_its_driver_saw() {
    in_a_network_of_its_own("a_restored_nic_keeps_the_queue_count_that_its_driver_saw", || {
        let ram = Arc::new(GuestRam::new(RAM).unwrap());
        let vm = Arc::new(Vm::new(&ram).unwrap());
        let queues = queues_of(1);
        let link = Link::new(Msix::new(Arc::clone(&vm.irq), queues + 1).unwrap(), queues);
        let (gate, memory) = (Arc::new(Gate::new()), ram.memory().clone());
        let (taps, options) = (vec![Tap::plug("br0", None).unwrap()], NicOptions::default());
        let net = Net::new(taps, mac(9), &options, memory.clone(), gate, Arc::clone(&link));
        let nic = VirtioPci::new(Arc::new(net.unwrap()), link, vm, memory, 1).unwrap();
        let found = || {
            let (mut queues, mut features) = ([0; 2], [0; 4]);
            nic.bar_read(0x12, &mut queues);
            nic.bar_read(0x04, &mut features);
            (u16::from_le_bytes(queues), u64::from(u32::from_le_bytes(features)) & CAN_ANNOUNCE)
        };
        assert_eq!(found(), (3, CAN_ANNOUNCE & 0xffff_ffff));
        let mut earlier = nic.save();
        earlier.queues.truncate(2);
        nic.make_way(&earlier).unwrap();
        assert_eq!(found(), (2, 0));
        nic.restore(&nic.save()).unwrap();
    });
}

#[test]
fn a_guest_announces_itself_after_a_restore() {
    in_a_network_of_its_own("a_guest_announces_itself_after_a_restore", || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let directory = tempfile::tempdir().unwrap();
            let mut config = Config::new();
            config.spec().cmdline.push_str(" net=1");
            config.spec().nics.push(Nic { bridge: "br0".into(), ..Default::default() });
            let mut source = Vmm::running(directory.path(), &config, 1).await;
            let mut console = source.console().await;
            console.wait_for("tick 20 ").await;
            assert!(!console.lines.iter().any(|line| line.starts_with("net announce")));
            let mut target = source.moved(directory.path(), &config).await;
            let mut console = target.console().await;
            console.wait_for("net announce").await;
            // The guest has acknowledged the NIC's request to announce itself, so the NIC must not repeat the request.
            for _ in 0..5 {
                console.wait_for("tick ").await;
            }
            let asked = console.lines.iter().filter(|line| *line == "net announce");
            assert_eq!(asked.count(), 1);
        });
    });
}
