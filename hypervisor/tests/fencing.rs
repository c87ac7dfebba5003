//! Locks, epochs and leases: a second runner is kept out, and a runner with an expired lease is paused.

use std::fs;
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, Instant};

use crate::common::{Config, Vmm, assert_refused, disk};
use bellwether_lease::LeasePage;
use bellwether_proto::v1::{
    AdjustRequest, LockRequest, Nic, PauseRequest, PreCopyRequest, ResumeRequest,
};
use bellwether_test_support::own_network::in_a_network_of_its_own;
use bellwether_test_support::wait::wait_for;
use bellwether_vmm::base::clock::boottime_ns;
use tempfile::tempdir;
use tokio::time::interval;
use tonic::Code;

const MIB: u64 = 1 << 20;
const MS: u64 = 1_000_000;

#[tokio::test]
async fn a_disk_has_one_runner_and_a_kill_releases_its_lock() {
    let directory = tempdir().unwrap();
    let disk = disk(directory.path(), "disk.raw", 8 * MIB);
    let config = Config::new().with_disk(&disk);
    let mut first = Vmm::running(directory.path(), &config, 1).await;
    let mut second = Vmm::created(directory.path(), &config).await;
    assert_refused(second.start(2).await, Code::FailedPrecondition, &["disk.raw", "in use"]);
    assert_eq!(second.status().await.state, "created");
    first.console().await.wait_for("journal 3").await;
    let journal = first.console().await.number("journal").await;
    first.kill();
    second.start_within(2, 5000, false).await.unwrap();
    let found = second.console().await.wait_for("disk sectors=").await;
    assert!(found.contains("bad=0"), "{found}");
    let last: u64 =
        found.split("last=").nth(1).unwrap().split(' ').next().unwrap().parse().unwrap();
    assert!(last >= journal, "record {journal} was acknowledged, the disk ends with {last}");
}

#[tokio::test]
async fn a_claim_names_its_holder_and_refuses_stale_epochs() {
    let directory = tempdir().unwrap();
    let mut config = Config::new();
    config.request.claim_path = directory.path().join("vm.claim").display().to_string();
    config.request.node_id = 41;
    let mut first = Vmm::created(directory.path(), &config).await;
    first.client.lock(LockRequest { epoch: 3, wait_ms: 0 }).await.unwrap();
    assert!(first.status().await.locked);
    let mut second = Vmm::created(directory.path(), &config).await;
    assert_refused(
        second.start(4).await,
        Code::FailedPrecondition,
        &["held by", "epoch 3", "node 41"],
    );
    first.start(3).await.unwrap();
    first.console().await.wait_for("tick 1 ").await;
    first.kill();
    assert_refused(second.start(2).await, Code::Aborted, &["superseded", "epoch 3"]);
    assert_refused(second.start(3).await, Code::Aborted, &["superseded"]);
    second.start(4).await.unwrap();
    second.console().await.wait_for("tick 1 ").await;
}

#[tokio::test]
async fn an_unwritable_claim_pauses_the_guest_until_it_is_writable() {
    let directory = tempdir().unwrap();
    let mut config = Config::new();
    config.request.claim_path = directory.path().join("vm.claim").display().to_string();
    let mut vmm = Vmm::spawn_limitable(directory.path()).await;
    vmm.create(&config).await.unwrap();
    vmm.start(3).await.unwrap();
    let mut console = vmm.console().await;
    console.wait_for("tick 1 ").await;
    limit_file_size(&vmm, Some(0));
    vmm.wait_state("paused", "claim-lost: claim ").await;
    while !console.is_silent_for(Duration::from_millis(150)).await {}
    assert_refused(vmm.save(directory.path(), 1).await, Code::Aborted, &["claim"]);
    limit_file_size(&vmm, None);
    vmm.wait_state("running", "").await;
    console.number("tick").await;
}

/// Makes every file write of the VMM beyond `limit` fail with `EFBIG`.
fn limit_file_size(vmm: &Vmm, limit: Option<u64>) {
    use rustix::process::{Pid, Resource, Rlimit, prlimit};
    let pid = Pid::from_raw(vmm.child.id().cast_signed());
    prlimit(pid, Resource::Fsize, Rlimit { current: limit, maximum: None }).unwrap();
}

/// The storage of two guests stops responding. The first guest's locks are on a file server, which drops them when its
/// lease expires, so that guest must be paused before then. The second guest's locks are in its host's kernel and
/// cannot expire, so that guest keeps running.
#[tokio::test]
async fn guest_is_paused_before_its_locks_can_expire_on_an_unresponsive_file_server() {
    let directory = tempdir().unwrap();
    let mut vmms = vec![];
    for (name, claim_lease_ms) in [("server", 3000), ("kernel", 0)] {
        let mut config = Config::new();
        let claim = directory.path().join(name);
        config.request.claim_path = claim.display().to_string();
        config.request.claim_lease_ms = claim_lease_ms;
        let vmm = Vmm::running(directory.path(), &config, 3).await;
        vmms.push((vmm, Hang::new(claim)));
    }
    let [(held, hang), (free, other)] = &mut vmms[..] else { unreachable!() };
    held.console().await.wait_for("tick 1 ").await;
    let begun = Instant::now();
    hang.begin();
    other.begin();
    held.wait_state("paused", "storage-silent").await;
    let took = begun.elapsed();
    assert!(took < Duration::from_millis(3000), "{took:?}: the lease had expired");
    let mut console = held.console().await;
    while !console.is_silent_for(Duration::from_millis(150)).await {}
    free.console().await.number("tick").await;
    assert_eq!(free.status().await.state, "running");
    hang.end();
    held.wait_state("running", "").await;
    console.number("tick").await;
    other.end();
}

/// Makes a claim's renewal hang, by replacing the claim file with a FIFO. Opening a FIFO blocks until it has a writer.
struct Hang {
    claim: std::path::PathBuf,
}

impl Hang {
    fn new(claim: std::path::PathBuf) -> Self {
        std::fs::hard_link(&claim, claim.with_extension("kept")).unwrap();
        let pipe = claim.with_extension("pipe");
        let (kind, mode) = (rustix::fs::FileType::Fifo, rustix::fs::Mode::from_raw_mode(0o600));
        rustix::fs::mknodat(rustix::fs::CWD, &pipe, kind, mode, 0).unwrap();
        Self { claim }
    }

    fn begin(&self) {
        let pipe = self.claim.with_extension("pipe");
        std::fs::hard_link(&pipe, self.claim.with_extension("new")).unwrap();
        std::fs::rename(self.claim.with_extension("new"), &self.claim).unwrap();
    }

    /// Ends the hang. The hung renewal fails, and the next one succeeds.
    fn end(&self) {
        std::fs::rename(self.claim.with_extension("kept"), &self.claim).unwrap();
        std::fs::File::options().write(true).open(self.claim.with_extension("pipe")).unwrap();
    }
}

#[tokio::test]
async fn claim_with_a_higher_epoch_pauses_the_guest_permanently() {
    use bellwether_claim::{Claim, ClaimRecord};
    use bellwether_types::{BootId, Epoch, NodeId};
    let directory = tempdir().unwrap();
    let mut config = Config::new();
    let path = directory.path().join("vm.claim");
    config.request.claim_path = path.display().to_string();
    let mut vmm = Vmm::running(directory.path(), &config, 3).await;
    vmm.console().await.wait_for("tick 1 ").await;
    std::fs::remove_file(&path).unwrap();
    let record = ClaimRecord {
        vm_id: config.request.vm_id.parse().unwrap(),
        epoch: Epoch(4),
        node: NodeId(42),
        boot_id: BootId::from_uuid(uuid::Uuid::from_u128(1)),
        nonce: 1,
    };
    let later = Claim::acquire(&path, record).unwrap();
    let held = vmm.wait_state("paused", "claim-lost: for good").await;
    assert!(held.reason.contains("epoch 4 on node 42"), "{}", held.reason);
    drop(later);
    // The VMM still stops cleanly after it has lost its claim permanently.
    assert!(vmm.stop().await.success());
}

#[tokio::test]
async fn a_stop_interrupts_the_wait_for_locks() {
    let directory = tempdir().unwrap();
    let disk = disk(directory.path(), "disk.raw", 8 * MIB);
    let config = Config::new().with_disk(&disk);
    let _holder = Vmm::running(directory.path(), &config, 1).await;
    let mut waiter = Vmm::created(directory.path(), &config).await;
    let mut client = waiter.client.clone();
    let waiting =
        tokio::spawn(
            async move { client.lock(LockRequest { epoch: 2, wait_ms: 3_600_000 }).await },
        );
    // The status RPC responds even while the driver thread waits.
    assert_eq!(waiter.status().await.state, "created");
    assert!(waiter.stop().await.success());
    assert!(waiting.await.unwrap().is_err());
}

#[tokio::test]
async fn read_only_disks_are_shared_by_readers() {
    let directory = tempdir().unwrap();
    let disk = disk(directory.path(), "disk.raw", 8 * MIB);
    let mut readers = Vec::new();
    for _ in 0..2 {
        let mut config = Config::new();
        config.add_disk(&disk, true);
        let mut vmm = Vmm::running(directory.path(), &config, 1).await;
        let found = vmm.console().await.wait_for("disk sectors=").await;
        assert!(found.contains("ro=1"), "{found}");
        readers.push(vmm);
    }
    let mut writer = Vmm::created(directory.path(), &Config::new().with_disk(&disk)).await;
    assert_refused(writer.start(1).await, Code::FailedPrecondition, &["in use"]);
}

/// Starts a guest with the arbiter `lease`. Returns its VMM, and the shared page that carries the lease's deadline.
async fn leased(directory: &Path, epoch: u64, lease_ms: u64) -> (Vmm, LeasePage) {
    let page = LeasePage::create(&directory.join("lease")).unwrap();
    page.grant(epoch, boottime_ns() + lease_ms * MS).unwrap();
    let vmm = Vmm::running(directory, &leased_config(directory, &page), epoch).await;
    (vmm, page)
}

/// Keeps renewing a one-second lease until the future `wait` completes, however slow the guest is.
async fn renewing<T>(page: &LeasePage, epoch: u64, wait: impl Future<Output = T>) -> T {
    let (mut wait, mut renewals) = (pin!(wait), interval(Duration::from_millis(100)));
    loop {
        tokio::select! {
            result = &mut wait => return result,
            _ = renewals.tick() => page.grant(epoch, boottime_ns() + 1000 * MS).unwrap(),
        };
    }
}

/// Returns the configuration of a leased VM with a claim and a disk.
fn leased_config(directory: &Path, page: &LeasePage) -> Config {
    let disk = directory.join("disk.raw");
    if !disk.exists() {
        crate::common::disk(directory, "disk.raw", 8 * MIB);
    }
    let mut config = Config::new().with_disk(&disk);
    config.request.vm_id = uuid::Uuid::from_u128(7).to_string();
    config.request.claim_path = directory.join("vm.claim").display().to_string();
    config.request.arbiter = "lease".into();
    config.request.lease_path = page.path().display().to_string();
    config
}

#[tokio::test]
async fn the_claim_records_a_shutdown_of_the_guest_but_no_crash() {
    use bellwether_claim::Claim;
    use bellwether_types::Epoch;
    for (arbiter, command, recorded) in [
        ("storage", "poweroff", Some(Epoch(4))),
        ("lease", "poweroff", Some(Epoch(4))),
        ("lease", "crash", None),
    ] {
        let directory = tempdir().unwrap();
        let page = LeasePage::create(&directory.path().join("lease")).unwrap();
        page.grant(4, boottime_ns() + 600_000 * MS).unwrap();
        let mut config = leased_config(directory.path(), &page);
        config.request.arbiter = arbiter.into();
        let mut vmm = Vmm::running(directory.path(), &config, 4).await;
        let mut console = vmm.console().await;
        console.wait_for("tick 1 ").await;
        console.send(command).await;
        vmm.wait_exit().await;
        let (slot, _) = Claim::inspect(Path::new(&config.request.claim_path)).unwrap();
        assert_eq!(slot.shut_down, recorded, "{command} under the {arbiter} arbiter");
    }
}

/// Waits until the VMM's status reports `locked`.
async fn wait_locked(vmm: &mut Vmm, locked: bool) {
    let what = format!("the locks are not {locked}");
    wait_for(&what, async || (vmm.status().await.locked == locked).then_some(())).await;
}

#[tokio::test]
async fn an_expired_lease_pauses_the_guest_and_a_renewal_resumes_it() {
    let directory = tempdir().unwrap();
    let (mut vmm, page) = leased(directory.path(), 4, 60_000).await;
    let mut console = vmm.console().await;
    console.wait_for("journal 3").await;
    assert_eq!(vmm.status().await.lease_deadline_ns, page.read().unwrap().deadline_ns);
    // A deadline never moves backwards, so testing the expiry needs a new page with a short lease.
    drop((vmm, console));
    let directory = tempdir().unwrap();
    let (mut vmm, page) = leased(directory.path(), 4, 1500).await;
    let mut console = vmm.console().await;
    renewing(&page, 4, console.wait_for("journal 1")).await;
    vmm.wait_state("paused", "lease").await;
    let late_ns = boottime_ns().saturating_sub(page.read().unwrap().deadline_ns);
    assert!(boottime_ns() >= page.read().unwrap().deadline_ns);
    assert!(late_ns < 2000 * MS, "paused {late_ns} ns after the deadline");
    while !console.is_silent_for(Duration::from_millis(150)).await {}
    page.grant(4, boottime_ns() + 60_000 * MS).unwrap();
    vmm.wait_state("running", "").await;
    console.number("tick").await;
    console.number("journal").await;
}

#[tokio::test]
async fn an_expired_runner_releases_its_locks_and_retakes_them_if_unused() {
    let directory = tempdir().unwrap();
    let (mut vmm, page) = leased(directory.path(), 4, 1000).await;
    let mut console = vmm.console().await;
    renewing(&page, 4, console.wait_for("journal 1")).await;
    vmm.wait_state("paused", "lease").await;
    wait_locked(&mut vmm, false).await;
    let claim = directory.path().join("vm.claim");
    assert!(!bellwether_claim::Claim::peek(&claim).unwrap().held);
    // Do it twice, to check that locks which the VMM has taken again are monitored and released like the original ones.
    for length_ms in [1000, 60_000] {
        page.grant(4, boottime_ns() + length_ms * MS).unwrap();
        renewing(&page, 4, wait_locked(&mut vmm, true)).await;
        renewing(&page, 4, console.number("journal")).await;
        if length_ms == 1000 {
            wait_locked(&mut vmm, false).await;
        }
    }
    vmm.wait_state("running", "").await;
    assert!(bellwether_claim::Claim::peek(&claim).unwrap().held);
}

#[tokio::test]
async fn new_runner_takes_the_locks_of_an_expired_runner_which_never_resumes() {
    let directory = tempdir().unwrap();
    let (mut old, page) = leased(directory.path(), 4, 1000).await;
    let mut console = old.console().await;
    renewing(&page, 4, console.wait_for("journal 1")).await;
    wait_locked(&mut old, false).await;
    let theirs = tempdir().unwrap();
    let their_page = LeasePage::create(&theirs.path().join("lease")).unwrap();
    their_page.grant(5, boottime_ns() + 60_000 * MS).unwrap();
    let config = leased_config(directory.path(), &their_page);
    let mut new = Vmm::running(theirs.path(), &config, 5).await;
    let found = new.console().await.wait_for("disk sectors=").await;
    assert!(found.contains("bad=0"), "{found}");
    // Another runner has taken over. A new lease for the old epoch must not resume the old runner, even after the new
    // runner is gone.
    page.grant(4, boottime_ns() + 60_000 * MS).unwrap();
    let refused = old.wait_state("paused", "claim-lost").await;
    assert!(refused.reason.contains("held by"), "{}", refused.reason);
    new.kill();
    old.wait_state("paused", "claim-lost: for good").await;
    assert_refused(old.save(directory.path(), 1).await, Code::Aborted, &["claim"]);
    while !console.is_silent_for(Duration::from_millis(500)).await {}
    assert!(!old.status().await.locked);
    assert!(old.stop().await.success());
}

/// Runs a guest until its lease has expired and its locks are released. Returns its VMM and its lease page.
async fn lapsed(directory: &Path, epoch: u64) -> (Vmm, LeasePage) {
    let (mut vmm, page) = leased(directory, epoch, 1000).await;
    renewing(&page, epoch, vmm.console().await.wait_for("journal 1")).await;
    wait_locked(&mut vmm, false).await;
    (vmm, page)
}

#[tokio::test]
async fn guest_with_an_expired_lease_can_be_saved_and_holds_its_claim() {
    let directory = tempdir().unwrap();
    let (mut vmm, _page) = lapsed(directory.path(), 4).await;
    vmm.save(directory.path(), 1).await.unwrap();
    assert_eq!(vmm.status().await.state, "sealed");
    assert!(vmm.status().await.locked, "a sealed VMM must hold its claim");
}

/// The state file must have an epoch even after the lease has expired, or every destination would refuse it.
#[tokio::test]
async fn a_pre_copy_without_a_lease_uses_the_epoch_of_the_locks() {
    let directory = tempdir().unwrap();
    let (mut vmm, _page) = lapsed(directory.path(), 4).await;
    let request = PreCopyRequest {
        directory: directory.path().display().to_string(),
        generation: 1,
        finish_anyway: true,
        ..Default::default()
    };
    let mut progress = vmm.client.pre_copy(request).await.unwrap().into_inner();
    while progress.message().await.unwrap().unwrap().phase != "ready" {}
    let file = vmm.save(directory.path(), 1).await.unwrap().file.unwrap();
    assert!(file.epoch == 4 && file.path.ends_with(".4.1.state"), "{file:?}");
}

#[tokio::test]
async fn a_renewed_lease_does_not_end_an_administrators_pause() {
    let directory = tempdir().unwrap();
    let (mut vmm, page) = leased(directory.path(), 4, 800).await;
    vmm.client.pause(PauseRequest {}).await.unwrap();
    vmm.wait_state("paused", "lease").await;
    page.grant(4, boottime_ns() + 60_000 * MS).unwrap();
    vmm.wait_state("paused", "administrator").await;
    vmm.client.resume(ResumeRequest {}).await.unwrap();
    vmm.wait_state("running", "").await;
}

#[tokio::test]
async fn a_start_waits_for_a_lease_of_its_epoch() {
    let directory = tempdir().unwrap();
    let page = LeasePage::create(&directory.path().join("lease")).unwrap();
    let mut config = Config::new();
    config.request.arbiter = "lease".into();
    config.request.lease_path = page.path().display().to_string();
    page.grant(8, boottime_ns() + 60_000 * MS).unwrap();
    let mut vmm = Vmm::running(directory.path(), &config, 9).await;
    let mut console = vmm.console().await;
    vmm.wait_state("paused", "lease").await;
    assert!(console.is_silent_for(Duration::from_millis(100)).await);
    page.grant(9, boottime_ns() + 60_000 * MS).unwrap();
    console.wait_for("tick 1 ").await;
}

#[tokio::test]
async fn higher_epoch_in_the_lease_page_pauses_a_vm_even_under_the_storage_arbiter() {
    let directory = tempdir().unwrap();
    let page = LeasePage::create(&directory.path().join("lease")).unwrap();
    let mut config = Config::new();
    config.request.lease_path = page.path().display().to_string();
    page.grant(2, 1).unwrap();
    let mut vmm = Vmm::running(directory.path(), &config, 2).await;
    let mut console = vmm.console().await;
    // Under the storage arbiter the guest runs without a lease ...
    console.wait_for("tick 20 ").await;
    // ... but it is paused once the lease page shows a higher epoch.
    page.grant(3, 1).unwrap();
    vmm.wait_state("paused", "superseded").await;
    assert_refused(vmm.save(directory.path(), 1).await, Code::Aborted, &["higher epoch"]);
}

#[tokio::test]
async fn corrupt_lease_page_is_treated_as_an_expired_lease() {
    use std::os::unix::fs::FileExt;
    let directory = tempdir().unwrap();
    let (mut vmm, page) = leased(directory.path(), 4, 2000).await;
    let mut console = vmm.console().await;
    console.wait_for("tick 2 ").await;
    let file = std::fs::File::options().write(true).open(page.path()).unwrap();
    file.write_all_at(b"X", 0).unwrap();
    // The VMM notices the corrupt page at its next disk submission, or at the latest at the lease's deadline.
    vmm.wait_state("paused", "lease").await;
    file.write_all_at(b"B", 0).unwrap();
    page.grant(4, boottime_ns() + 60_000 * MS).unwrap();
    vmm.wait_state("running", "").await;
    console.number("journal").await;
}

/// Whether a NIC's tap is attached to the bridge and up.
fn is_on_the_bridge() -> bool {
    let ports = fs::read_dir("/sys/class/net/br0/brif").unwrap();
    let flags = |port: fs::DirEntry| {
        let path = Path::new("/sys/class/net").join(port.file_name()).join("flags");
        let text = fs::read_to_string(path).unwrap();
        u32::from_str_radix(text.trim().trim_start_matches("0x"), 16).unwrap()
    };
    ports.map(|port| flags(port.unwrap())).any(|flags| flags & libc::IFF_UP as u32 != 0)
}

#[test]
fn guest_is_not_attached_to_the_bridge_while_it_waits_for_a_lease() {
    let name = "guest_is_not_attached_to_the_bridge_while_it_waits_for_a_lease";
    in_a_network_of_its_own(name, || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let directory = tempdir().unwrap();
            let page = LeasePage::create(&directory.path().join("lease")).unwrap();
            let mut config = Config::new();
            config.request.arbiter = "lease".into();
            config.request.lease_path = page.path().display().to_string();
            config.spec().nics.push(Nic { bridge: "br0".into(), ..Default::default() });
            let mut vmm = Vmm::running(directory.path(), &config, 1).await;
            vmm.client.resume(ResumeRequest {}).await.unwrap();
            assert!(!is_on_the_bridge());
            for link in ["down", "up"] {
                config.spec().nics[0].link = link.into();
                let spec = Some(config.spec().clone());
                vmm.client.adjust(AdjustRequest { spec, ..Default::default() }).await.unwrap();
                assert!(!is_on_the_bridge(), "its cable is {link}");
            }
            page.grant(1, boottime_ns() + 60_000 * MS).unwrap();
            vmm.console().await.wait_for("tick 1 ").await;
            assert!(is_on_the_bridge());
        });
    });
}
