//! Fault tolerance, between two VMMs on the loopback interface.

use bellwether_claim::Claim;
use bellwether_proto::v1::vmm_standby_client::VmmStandbyClient;
use bellwether_proto::v1::{
    LockRequest, MigrationTarget, ProtectRequest, StandbyStatus, StartRequest,
};
use bellwether_test_support::wait::wait_for;
use tonic::transport::Channel;

use super::direct::Relay;
use super::*;
use crate::common::{Console, number};
use crate::firmware::next_sector;

/// A timeout that no test reaches.
const NEVER_MS: u32 = 600_000;

async fn client(vmm: &Vmm) -> VmmStandbyClient<Channel> {
    VmmStandbyClient::new(bellwether_vmm::api::connect(&vmm.socket()).await.unwrap())
}

async fn resume(standby: &mut Vmm, epoch: u64) -> Result<(), Status> {
    let request = StartRequest { epoch, from_standby: true, ..Default::default() };
    standby.client.start(request).await.map(drop)
}

async fn take_over(standby: &mut Vmm, epoch: u64) -> Result<(), Status> {
    standby.client.lock(LockRequest { epoch, wait_ms: 10_000 }).await?;
    resume(standby, epoch).await
}

/// The number in the last line of this kind.
fn last(console: &Console, kind: &str) -> u64 {
    number(console.lines.iter().rfind(|line| line.starts_with(kind)).unwrap())
}

impl Busy {
    /// A guest with a claim. It is small, because an emulated host encrypts slowly.
    async fn claimed(mem_mib: u64, dirty_mib_s: u64) -> Self {
        Self::with(dirty_mib_s, |config, directory| {
            config.spec().cmdline = format!(
                "tick_ms=10 journal_ms=20 mem_mib={mem_mib} fill=2 verify_mib_s=8 dirty_mib_s={dirty_mib_s}"
            );
            config.request.claim_path = directory.join("claim").display().to_string();
        })
        .await
    }

    async fn protect(&mut self, generation: u64, to: MigrationTarget, timeout_ms: u32) {
        self.send(generation, to, "ready").await;
        let request = ProtectRequest { generation, timeout_ms, slow_down: true };
        for _ in 0..2 {
            let status = client(&self.vmm).await.protect(request).await.unwrap().into_inner();
            assert_eq!(status.standby.unwrap().state, "ready");
        }
        assert!(self.is_named());
    }

    fn is_named(&self) -> bool {
        Claim::inspect(&self.path().join("claim")).unwrap().0.standby.is_some()
    }

    async fn wait_standby(&mut self, is_reached: impl Fn(&StandbyStatus) -> bool) -> StandbyStatus {
        wait_for("the standby's state", async || {
            self.vmm.status().await.standby.filter(&is_reached)
        })
        .await
    }

    /// Lets the standby take over, and asserts that its guest continues after everything that `seen` has shown.
    async fn assert_takes_over(&mut self, mut standby: Vmm, epoch: u64, mut seen: Console) {
        seen.read_to_end().await;
        standby.client.lock(LockRequest { epoch, wait_ms: 10_000 }).await.unwrap();
        assert!(self.is_named(), "a takeover that is abandoned can be repeated");
        resume(&mut standby, epoch).await.unwrap();
        assert!(!self.is_named());
        self.vmm = standby;
        let mut console = self.vmm.console().await;
        assert!(console.number("tick").await > last(&seen, "tick "));
        assert!(console.number("journal").await > last(&seen, "journal "));
        assert!(!console.lines.iter().any(|line| line.starts_with("boot ")));
        self.assert_whole().await;
    }
}

#[tokio::test]
async fn a_standby_continues_after_each_kill_and_takes_nothing_back() {
    let mut busy = Busy::claimed(4, 2).await;
    for epoch in 2..7 {
        let (standby, target) = busy.destination().await;
        busy.protect(1, target, NEVER_MS).await;
        let mut seen = busy.vmm.console().await;
        seen.send("ping").await;
        seen.wait_for("pong").await;
        seen.number("journal").await;
        let delay = Duration::from_micros(uuid::Uuid::new_v4().as_u64_pair().0 % 100_000);
        tokio::time::sleep(delay).await;
        busy.vmm.kill();
        busy.assert_takes_over(standby, epoch, seen).await;
    }
    busy.vmm.stop().await;
    crate::checkpoint::last_record(&busy.path().join("disk.raw"));
}

#[tokio::test]
async fn no_output_leaves_while_the_link_stalls_and_half_a_sync_is_not_applied() {
    let mut busy = Busy::claimed(4, 2).await;
    let (standby, target) = busy.destination().await;
    let relay = Relay::with_bandwidth(target, 8 * MIB).await;
    busy.protect(1, relay.target.clone(), NEVER_MS).await;
    let mut seen = busy.vmm.console().await;
    seen.number("journal").await;
    let _open = relay.stall().await;
    wait_for("the output to stop", async || {
        seen.is_silent_for(Duration::from_millis(500)).await.then_some(())
    })
    .await;
    let disk = busy.path().join("disk.raw");
    let before = std::fs::read(&disk).unwrap();
    assert!(seen.is_silent_for(Duration::from_millis(500)).await);
    assert!(before == std::fs::read(&disk).unwrap(), "the guest has written its disk");
    busy.vmm.stop().await;
    busy.assert_takes_over(standby, 2, seen).await;
}

#[tokio::test]
async fn a_standby_does_not_resume_on_a_replaced_disk() {
    let mut busy = Busy::claimed(4, 1).await;
    let (mut standby, target) = busy.destination().await;
    busy.protect(1, target, NEVER_MS).await;
    busy.vmm.kill();
    std::fs::rename(disk(busy.path(), "new.raw", 8 * MIB), busy.path().join("disk.raw")).unwrap();
    assert_refused(take_over(&mut standby, 2).await, Code::FailedPrecondition, &["disk.raw"]);
    assert_refused(resume(&mut standby, 2).await, Code::FailedPrecondition, &["not locked"]);
}

#[tokio::test]
async fn the_guest_outlives_its_standby_and_a_stale_one_is_refused() {
    let mut busy = Busy::claimed(4, 1).await;
    let (mut stale, target) = busy.destination().await;
    let relay = Relay::to(target).await;
    busy.protect(1, relay.target.clone(), 3000).await;
    let _open = relay.stall().await;
    let reason = busy.wait_standby(|it| it.state == "ended").await.reason;
    assert!(reason.contains("no response") && !busy.is_named(), "{reason}");
    busy.assert_no_file().await;

    let (mut killed, target) = busy.destination().await;
    busy.protect(2, target, NEVER_MS).await;
    killed.kill();
    busy.wait_standby(|it| it.state == "ended").await;
    let again = ProtectRequest { generation: 2, ..Default::default() };
    let again = client(&busy.vmm).await.protect(again).await;
    assert_refused(again, Code::FailedPrecondition, &["given up"]);

    // The claim now names another standby.
    let (_current, target) = busy.destination().await;
    busy.protect(3, target, NEVER_MS).await;
    busy.vmm.kill();
    assert_refused(take_over(&mut stale, 2).await, Code::Aborted, &["out of date"]);
    stale.start(2).await.unwrap();
    stale.console().await.wait_for("boot ").await;
    assert!(!busy.is_named());
}

#[tokio::test]
async fn a_stop_leaves_the_standby_valid_and_a_shutdown_of_the_guest_does_not() {
    let mut busy = Busy::claimed(4, 1).await;
    let (mut standby, target) = busy.destination().await;
    busy.protect(1, target, NEVER_MS).await;
    let early = resume(&mut standby, 2).await;
    assert_refused(early, Code::FailedPrecondition, &["not locked"]);
    let lock = standby.client.lock(LockRequest { epoch: 2, wait_ms: 0 }).await;
    assert_refused(lock, Code::FailedPrecondition, &[]);
    let mut seen = busy.vmm.console().await;
    seen.number("journal").await;
    busy.vmm.stop().await;
    busy.assert_takes_over(standby, 2, seen).await;

    let (mut standby, target) = busy.destination().await;
    busy.protect(1, target, NEVER_MS).await;
    let mut console = busy.vmm.console().await;
    console.send("poweroff").await;
    console.wait_for("exit poweroff").await;
    busy.vmm.wait_exit().await;
    assert_refused(take_over(&mut standby, 3).await, Code::Aborted, &["out of date"]);
}

#[tokio::test]
async fn a_later_pre_copy_ends_the_protection() {
    let mut busy = Busy::claimed(4, 1).await;
    let unseeded = client(&busy.vmm).await.protect(ProtectRequest::default()).await;
    assert_refused(unseeded, Code::FailedPrecondition, &["no pre-copy"]);
    let (_standby, target) = busy.destination().await;
    busy.protect(1, target, NEVER_MS).await;
    let repeated = busy.request(1);
    assert_refused(busy.pre_copy(repeated).await, Code::FailedPrecondition, &["made a standby"]);
    busy.vmm.client.abort_pre_copy(AbortPreCopyRequest {}).await.unwrap();
    let syncs = busy.wait_standby(|_| true).await.syncs;
    busy.wait_standby(|it| it.state == "ready" && it.syncs > syncs + 2).await;
    let request = busy.request(2);
    wait_phase(&mut busy.pre_copy(request).await.unwrap(), "ready").await;
    assert!(!busy.is_named());
    let file = busy.save(2).await.unwrap().file.unwrap();
    busy.assert_moves(&file, 2).await;
}

#[tokio::test]
async fn a_guest_that_outruns_its_link_is_slowed_and_stays_protected() {
    // Its memory is far more than the sockets' buffers hold.
    let mut busy = Busy::claimed(48, 0).await;
    let (standby, target) = busy.destination().await;
    let relay = Relay::with_bandwidth(target, 20 * MIB).await;
    busy.protect(1, relay.target.clone(), NEVER_MS).await;
    let mut seen = busy.vmm.console().await;
    seen.send("rate dirty_mib_s=1000").await;
    // The guest of a slow host outruns only a slower link.
    let begun = busy.wait_standby(|it| it.sent_bytes > 4 * MIB).await;
    let since = std::time::Instant::now();
    let measured = busy.wait_standby(|it| it.sent_bytes > begun.sent_bytes + 16 * MIB).await;
    let bytes_per_s =
        (measured.sent_bytes - begun.sent_bytes) * 1000 / since.elapsed().as_millis() as u64;
    relay.set_bandwidth(bytes_per_s / 3);
    let first = busy.wait_standby(|it| it.syncs > measured.syncs + 2).await;
    let mut then = first.clone();
    while then.syncs < first.syncs + 6 {
        let syncs = then.syncs;
        then = busy.wait_standby(|it| it.syncs > syncs).await;
    }
    assert_eq!(then.state, "ready");
    assert!((then.paused_us - first.paused_us) * 4 > then.sync_us - first.sync_us, "{then:?}");
    seen.number("journal").await;
    busy.vmm.kill();
    busy.assert_takes_over(standby, 2, seen).await;
}

#[tokio::test]
async fn a_standby_that_could_not_load_the_guest_never_becomes_ready() {
    let mut busy = Busy::claimed(4, 1).await;
    let disks = std::mem::take(&mut busy.config.spec().disks);
    let (_standby, target) = busy.destination().await;
    busy.config.spec().disks = disks;
    busy.send(1, target, "ready").await;
    let request = ProtectRequest { generation: 1, timeout_ms: NEVER_MS, slow_down: true };
    let refused = client(&busy.vmm).await.protect(request).await;
    assert_refused(refused, Code::FailedPrecondition, &["1 disks"]);
    assert!(!busy.is_named());
    busy.vmm.console().await.number("journal").await;
}

#[tokio::test]
#[ignore = "needs a real KVM"]
async fn a_standby_of_a_pc_continues_its_boot_loader() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let disk = directory.path().join("disk.raw");
    std::fs::write(&disk, crate::common::loader::disk()).unwrap();
    let mut config = Config::new().with_disk(&disk);
    config.request.claim_path = directory.path().join("claim").display().to_string();
    let spec = config.spec();
    (spec.kernel, spec.cmdline) = Default::default();
    let machine = "pc-1".into();
    spec.hardware = Some(bellwether_proto::v1::Hardware { machine, ..Default::default() });
    spec.disks[0].bus = "sata".into();
    let vmm = Vmm::running(directory.path(), &config, 1).await;
    let mut busy = Busy { directory, config, vmm };
    for epoch in 2..4 {
        let (mut standby, target) = busy.destination().await;
        busy.protect(1, target, NEVER_MS).await;
        let seen = next_sector(&mut busy.vmm.console().await).await;
        busy.vmm.kill();
        take_over(&mut standby, epoch).await.unwrap();
        busy.vmm = standby;
        let mut console = busy.vmm.console().await;
        let next = next_sector(&mut console).await;
        assert!(next > seen, "the loader went back from sector {seen} to {next}");
        assert_eq!(next_sector(&mut console).await, next + 1);
    }
}
