//! Migration over the network, between two VMMs on the loopback interface.

use std::io::Write;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bellwether_proto::v1::{HandOverRequest, MigrationTarget, ReceiveRequest};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use super::*;

const STREAMS: u32 = 4;

/// A TCP relay between the source and the destination. When it is stalled, all connections stay open but no data
/// passes.
pub(super) struct Relay {
    pub target: MigrationTarget,
    bytes_per_s: Arc<AtomicU64>,
    stall: oneshot::Sender<()>,
    task: tokio::task::JoinHandle<Vec<[tokio::net::TcpStream; 2]>>,
}

impl Relay {
    pub async fn to(destination: MigrationTarget) -> Self {
        Self::with_bandwidth(destination, u64::MAX).await
    }

    pub async fn with_bandwidth(destination: MigrationTarget, bytes_per_s: u64) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (stall, stalled) = oneshot::channel();
        let bytes_per_s = Arc::new(AtomicU64::new(bytes_per_s));
        let bandwidth = Arc::clone(&bytes_per_s);
        let task = tokio::spawn(async move {
            let bandwidth = &*bandwidth;
            let (mut pairs, due) = (Vec::new(), &parking_lot::Mutex::new(Instant::now()));
            for _ in 0..STREAMS {
                let from = listener.accept().await.unwrap().0;
                pairs.push([
                    from,
                    tokio::net::TcpStream::connect(&destination.address).await.unwrap(),
                ]);
            }
            let mut relays = Vec::new();
            for [from, to] in &mut pairs {
                let ((sent, mut to_source), (mut answered, to_destination)) =
                    (from.split(), to.split());
                relays.push(async move {
                    tokio::join!(
                        copy_at(bandwidth, due, sent, to_destination),
                        copy(&mut answered, &mut to_source)
                    )
                });
            }
            tokio::select! {
                _closed = futures::future::join_all(relays) => {}
                _ = stalled => {}
            }
            pairs
        });
        let target = MigrationTarget { address, ticket: destination.ticket };
        Self { target, bytes_per_s, stall, task }
    }

    pub fn set_bandwidth(&self, bytes_per_s: u64) {
        self.bytes_per_s.store(bytes_per_s, Ordering::Relaxed);
    }

    /// Stops forwarding data. Returns the connections, which stay open until they are dropped.
    pub async fn stall(self) -> Vec<[tokio::net::TcpStream; 2]> {
        self.stall.send(()).expect("the link has closed");
        self.task.await.unwrap()
    }
}

async fn copy_at(
    bytes_per_s: &AtomicU64,
    due: &parking_lot::Mutex<Instant>,
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> std::io::Result<()> {
    /// Timers are coarse, so the relay may send in a burst to make up for at most this much lost time.
    const BURST: Duration = Duration::from_millis(10);
    let mut buffer = vec![0; 256 << 10];
    loop {
        let bytes = from.read(&mut buffer).await?;
        if bytes == 0 {
            return Ok(());
        }
        to.write_all(&buffer[..bytes]).await?;
        let until = {
            let mut due = due.lock();
            *due = (*due).max(Instant::now() - BURST)
                + Duration::from_secs_f64(
                    bytes as f64 / bytes_per_s.load(Ordering::Relaxed) as f64,
                );
            *due
        };
        sleep_until(until).await;
    }
}

impl Busy {
    pub(super) async fn destination(&self) -> (Vmm, MigrationTarget) {
        let mut vmm = Vmm::created(self.path(), &self.config).await;
        let request =
            ReceiveRequest { ip: "127.0.0.1".into(), streams: STREAMS, ..Default::default() };
        let reply = vmm.client.receive(request.clone()).await.unwrap().into_inner();
        assert_eq!(vmm.client.receive(request).await.unwrap().into_inner(), reply);
        (
            vmm,
            MigrationTarget { address: format!("127.0.0.1:{}", reply.port), ticket: reply.ticket },
        )
    }

    /// Starts a pre-copy to this destination, and waits until it reaches this phase.
    pub(super) async fn send(
        &mut self,
        generation: u64,
        to: MigrationTarget,
        phase: &str,
    ) -> PreCopyProgress {
        let request = PreCopyRequest { destination: Some(to), ..self.request(generation) };
        wait_phase(&mut self.pre_copy(request).await.unwrap(), phase).await
    }
}

#[tokio::test]
async fn a_busy_guest_arrives_intact_and_no_file_is_written() {
    let mut busy = Busy::new(40).await;
    for epoch in 2..4 {
        let (mut destination, target) = busy.destination().await;
        TcpStream::connect(&target.address).unwrap().write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
        assert!(busy.send(1, target, "ready").await.bytes_written > 48 * MIB);
        let state = busy.save(1).await.unwrap().file.unwrap();
        assert!(state.path.ends_with(".direct") && !Path::new(&state.path).exists());
        assert_eq!(busy.save(1).await.unwrap().file.as_ref(), Some(&state));
        destination.load(&state).await.unwrap();
        assert_refused(destination.start(epoch).await, Code::FailedPrecondition, &["lock"]);
        busy.vmm.stop().await;
        destination.start_within(epoch, 1000, true).await.unwrap();
        busy.vmm = destination;
        busy.assert_no_file().await;
    }
}

/// The link's bandwidth is a third of the guest's measured dirty rate. The allowed downtime is enough to send half of
/// the memory that the guest keeps rewriting. So on any host the pre-copy diverges without throttling, and converges
/// with a threefold margin at maximum throttling.
#[tokio::test]
async fn a_guest_that_outruns_its_link_converges_by_being_slowed() {
    let mut busy = Busy::new(100_000).await;
    let (mut destination, target) = busy.destination().await;
    let sample = busy.vmm.client.sample_dirty_rate(SampleDirtyRateRequest {}).await.unwrap();
    let bytes_per_s = sample.into_inner().bytes_per_s / 3;
    let relay = Relay::with_bandwidth(target, bytes_per_s).await;
    let request = PreCopyRequest {
        destination: Some(relay.target.clone()),
        downtime_ms: (24 * MIB * 1000 / bytes_per_s) as u32,
        slow_down: true,
        ..busy.request(1)
    };
    // A slow host has a slow guest, and therefore a slow link.
    let limit = LONG + Duration::from_secs(4 * 128 * MIB / bytes_per_s);
    let ready = wait_phase_within(&mut busy.pre_copy(request).await.unwrap(), "ready", limit).await;
    assert!(ready.converged && ready.slowed_percent >= 25, "{bytes_per_s} bytes/s: {ready:?}");
    destination.load(&busy.save(1).await.unwrap().file.unwrap()).await.unwrap();
    busy.vmm.stop().await;
    destination.start_within(2, 1000, true).await.unwrap();
    busy.vmm = destination;
    busy.assert_whole().await;
}

#[tokio::test]
async fn a_request_with_other_limits_joins_the_transfer() {
    let mut busy = Busy::new(8).await;
    let (mut destination, target) = busy.destination().await;
    busy.send(1, target.clone(), "ready").await;
    let request = PreCopyRequest { destination: Some(target), downtime_ms: 77, ..busy.request(1) };
    wait_phase(&mut busy.pre_copy(request).await.unwrap(), "ready").await;
    destination.load(&busy.save(1).await.unwrap().file.unwrap()).await.unwrap();
}

#[tokio::test]
async fn a_failure_before_the_pause_leaves_the_guest_running() {
    let mut busy = Busy::new(8).await;
    let ((mut destination, target), (_other, other)) =
        (busy.destination().await, busy.destination().await);
    let wrong_key = MigrationTarget { ticket: other.ticket, ..target.clone() };
    let reason = busy.send(1, wrong_key, "ended").await.reason;
    assert!(reason.contains(&target.address) && reason.contains("certificate"), "{reason}");

    busy.send(2, target, "ready").await;
    destination.kill();
    assert_refused(busy.save(2).await, Code::FailedPrecondition, &["destination"]);
    busy.assert_no_file().await;
}

#[tokio::test]
async fn a_link_that_stalls_in_the_pre_copy_times_out_and_the_guest_runs() {
    let mut busy = Busy::new(8).await;
    let (_destination, target) = busy.destination().await;
    let relay = Relay::to(target).await;
    let destination = Some(relay.target.clone());
    let request = PreCopyRequest { destination, rate_bytes_per_s: 16 * MIB, ..busy.request(1) };
    let mut stream = busy.pre_copy(request).await.unwrap();
    while wait_phase(&mut stream, "copying").await.bytes_written == 0 {}
    let (address, _open) = (relay.target.address.clone(), relay.stall().await);
    let reason = wait_phase(&mut stream, "ended").await.reason;
    assert!(reason.contains(&address) && reason.contains("no response"), "{reason}");
    busy.assert_no_file().await;
}

#[tokio::test]
async fn a_link_that_stalls_before_the_pause_leaves_the_guest_running() {
    let mut busy = Busy::new(8).await;
    let (_destination, target) = busy.destination().await;
    let relay = Relay::to(target).await;
    busy.send(1, relay.target.clone(), "ready").await;
    let _open = relay.stall().await;
    assert_refused(busy.save(1).await, Code::FailedPrecondition, &["no response"]);
    busy.assert_no_file().await;
}

#[tokio::test]
async fn only_the_receiver_loads_the_state_and_the_source_can_reclaim_it() {
    let mut busy = Busy::new(8).await;
    let (mut destination, target) = busy.destination().await;
    busy.send(1, target, "ready").await;
    let state = busy.save(1).await.unwrap().file.unwrap();
    let mut third = Vmm::created(busy.path(), &busy.config).await;
    assert_refused(third.load(&state).await, Code::FailedPrecondition, &["has not received"]);
    let other = StateFile { hash: vec![7; 32], ..state };
    assert_refused(destination.load(&other).await, Code::FailedPrecondition, &["has not received"]);
    assert_refused(destination.start(2).await, Code::FailedPrecondition, &["stop this VMM"]);
    assert_refused(busy.vmm.start(1).await, Code::Aborted, &["higher epoch"]);
    busy.vmm.start(2).await.unwrap();
    busy.assert_no_file().await;
}

#[tokio::test]
async fn a_handover_stores_the_state_and_the_receiver_can_load_that_instead() {
    let mut busy = Busy::new(8).await;
    busy.vmm.stop().await;
    busy.config.request.claim_path = busy.path().join("claim").display().to_string();
    busy.vmm = Vmm::running(busy.path(), &busy.config, 1).await;
    busy.vmm.console().await.wait_for("filled ").await;
    let (mut destination, target) = busy.destination().await;
    busy.send(1, target, "ready").await;
    busy.save(1).await.unwrap();
    let status = busy.vmm.client.hand_over(HandOverRequest {}).await.unwrap().into_inner();
    let file = status.sealed.unwrap().file.unwrap();
    assert_eq!(status.handover.unwrap().hash, file.hash);
    busy.vmm.stop().await;
    destination.load(&file).await.unwrap();
    destination.start_within(2, 1000, true).await.unwrap();
    busy.vmm = destination;
    busy.assert_whole().await;
}
