//! Backups of running and stopped VMs, through `bell`.

use std::fs;
use std::os::unix::fs::FileExt;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::backup::{
    Backup, DISK_BYTES, JOURNAL_BYTES, SOON, Site, Subject, reach, same_bytes,
};
use bellwether_cluster_tests::journal::Journal;
use bellwether_cluster_tests::{Cases, Options};

/// The most that an incremental backup should read or store: the test guest's kernel, a few changed blocks, and the
/// blocks of the journal that the guest writes to its disk.
const FEW_BYTES: u64 = 3 << 20;
/// After a crash, changed-block tracking knows only which regions of this size may have changed.
const REGION_BYTES: usize = 4 << 20;

#[tokio::test]
async fn backups_stay_incremental_whatever_happens_to_the_vm() -> Result<()> {
    let timing = vec![("suspect_after_ms", 3_000)];
    let mut site = Site::start(Options { timing, ..Options::default() }).await?;
    let mut web = Subject::run(&site, "web").await?;
    let mut cases = Cases::new();
    cases.run("the first backup", first_backup(&site, &web)).await;
    cases.run("no event", tracks(&site, &web, FEW_BYTES, async || Ok(()))).await;
    let migrate = async || site.bell("vm migrate web").await.map(drop);
    cases.run("migration", tracks(&site, &web, FEW_BYTES, migrate)).await;
    let save =
        async || site.bell("vm save web").await.and(site.bell("vm restore web").await).map(drop);
    cases.run("save and restore", tracks(&site, &web, FEW_BYTES, save)).await;
    let restart = async || {
        site.bell("vm stop web --yes").await?;
        start(&site, &web).await
    };
    cases.run("stop and start", tracks(&site, &web, FEW_BYTES, restart)).await;
    cases.run("a VMM crash", loses_its_vmm(&site, &web)).await;
    let resize = format!("vm disk resize web {} 36M", web.disk.display());
    let grow = async || site.bell(&resize).await.map(drop);
    cases.run("growth", tracks(&site, &web, FEW_BYTES + (4 << 20), grow)).await;
    cases.run("a stopped VM", stopped(&site, &web)).await;
    cases.run("a disk move", moves_disk(&site, &mut web)).await;
    cases.run("a host failover", fails_over(&mut site, &web)).await;
    cases.finish()?;
    web.noticed_nothing()?;
    drop(web);
    site.finish().await
}

/// Checks that a backup's data mover has an OOM score at which the kernel kills it before any guest. If the agent is
/// root, the mover must also be jailed.
fn mover_is_confined(site: &Site) -> Result<()> {
    let mut movers = site.movers();
    movers.retain(|mover| mover.arguments.iter().any(|it| it == "--background"));
    ensure!(!movers.is_empty(), "no mover runs");
    for mover in &movers {
        let score = fs::read_to_string(format!("/proc/{}/oom_score_adj", mover.pid))?;
        ensure!(score.trim() == "500", "its OOM score is {score}");
        if crate::jail::is_root() {
            crate::jail::is_jailed(mover, "1024")?;
        }
    }
    Ok(())
}

/// Takes the first backup. The guest overwrites a third of its disk after the point is cut, but before the data is
/// uploaded.
async fn first_backup(site: &Site, web: &Subject) -> Result<()> {
    ensure!(site.status("web").await?["last_at_ms"].as_u64().unwrap_or(0) == 0);
    let points = site.cluster.failpoints()?;
    let (frozen, uploading) = (points.hold("mover-frozen")?, points.hold("mover-uploading")?);
    let running = reach(&frozen, site.spawn_json("backup create web")).await?;
    let (expected, acknowledged) = (web.read()?, web.watch.acknowledged());
    frozen.release();
    let running = reach(&uploading, running).await?;
    mover_is_confined(site)?;
    web.change(site, 33).await?;
    web.writes().await?;
    uploading.release();
    let backup = Backup::only(&running.json().await?)?;
    backup.expect("file-system", "full")?;
    let disk = site.export_from(&backup, "--repo main").await?;
    same_bytes(&disk, &expected)?;
    ensure!(acknowledged > 0);
    Journal::of(&disk).check(acknowledged)?;
    ensure!(site.status("web").await?["last_at_ms"] == backup.0["at_ms"]);
    site.back_up_exactly(web).await?.expect("file-system", "tracked")
}

async fn start(site: &Site, web: &Subject) -> Result<()> {
    let mark = web.watch.mark();
    site.bell("vm start web").await?;
    web.boots(mark).await
}

/// Changes the disk, and then runs `event`. Checks that the next backup finds the change without reading the whole
/// disk.
async fn tracks(
    site: &Site,
    web: &Subject,
    read_bytes_max: u64,
    event: impl AsyncFnOnce() -> Result<()>,
) -> Result<()> {
    web.change(site, 1).await?;
    event().await?;
    is_incremental(site, web, read_bytes_max).await
}

/// Lets the guest change its disk, and returns the most that a backup should read after a crash: [`FEW_BYTES`], the
/// journal, and each changed region. The guest chooses where it writes, and a write can span two regions.
async fn change_before_a_crash(site: &Site, web: &Subject) -> Result<u64> {
    let before = web.read()?.split_off(JOURNAL_BYTES);
    web.change(site, 1).await?;
    let after = web.read()?.split_off(JOURNAL_BYTES);
    let regions = before.chunks(REGION_BYTES).zip(after.chunks(REGION_BYTES));
    let changed = regions.filter(|(before, after)| before != after).count();
    Ok(FEW_BYTES + (JOURNAL_BYTES + changed * REGION_BYTES) as u64)
}

async fn loses_its_vmm(site: &Site, web: &Subject) -> Result<()> {
    let read_bytes_max = change_before_a_crash(site, web).await?;
    let (home, mark) = (site.cluster.home_of("web").await?, web.watch.mark());
    ensure!(site.cluster.kill_vmm(home, web.watch.vm_id()) == 1, "no VMM runs");
    web.boots(mark).await?;
    is_incremental(site, web, read_bytes_max).await
}

async fn is_incremental(site: &Site, web: &Subject, read_bytes_max: u64) -> Result<()> {
    site.cluster.admin().settled("web", &["running"], SOON).await?;
    let backup = site.back_up_exactly(web).await?;
    backup.expect("file-system", "tracked")?;
    ensure!(backup.number("read_bytes")? <= read_bytes_max, "it read too much: {}", backup.0);
    Ok(())
}

/// After a disk moves to another storage, the first backup compares the whole disk. Changed-block tracking then works
/// again, also across a migration.
async fn moves_disk(site: &Site, web: &mut Subject) -> Result<()> {
    let fast = site.cluster.root().join("fast");
    fs::create_dir(&fast)?;
    site.bell(&format!("storage add fast --path {}", fast.display())).await?;
    web.change(site, 1).await?;
    site.bell("vm disk move web --all --to fast").await?;
    let spec = site.cluster.admin().vm("web").await?.spec.unwrap_or_default();
    web.disk = spec.disks[0].path.clone().into();
    ensure!(web.disk.starts_with(&fast), "the disk is {}", web.disk.display());
    let backup = site.back_up_exactly(web).await?;
    backup.expect("file-system", "compared")?;
    ensure!(backup.number("stored_bytes")? <= FEW_BYTES, "it stored too much: {}", backup.0);
    tracks(site, web, FEW_BYTES, async || site.bell("vm migrate web").await.map(drop)).await
}

async fn fails_over(site: &mut Site, web: &Subject) -> Result<()> {
    let read_bytes_max = change_before_a_crash(site, web).await?;
    let (home, mark) = (site.cluster.home_of("web").await?, web.watch.mark());
    site.cluster.node(home).power_off();
    web.boots(mark).await?;
    is_incremental(site, web, read_bytes_max).await
}

/// Change tracking also works for a stopped VM, unless something else has written its disk.
async fn stopped(site: &Site, web: &Subject) -> Result<()> {
    web.change(site, 1).await?;
    site.bell("vm stop web --yes").await?;
    let backup = site.back_up("web").await?;
    backup.expect("stopped", "tracked")?;
    same_bytes(&site.export(&backup).await?, &web.read()?)?;

    let edit = |text: &[u8]| {
        fs::File::options().write(true).open(&web.disk)?.write_all_at(text, DISK_BYTES as u64 / 2)
    };
    edit(b"edited before a backup")?;
    let backup = site.back_up("web").await?;
    backup.expect("stopped", "compared")?;
    same_bytes(&site.export(&backup).await?, &web.read()?)?;

    edit(b"edited before a start")?;
    start(site, web).await?;
    let backup = site.back_up_exactly(web).await?;
    backup.expect("file-system", "compared")?;
    ensure!(!backup.disk()?.text("method_note").is_empty(), "it gives no reason");
    ensure!(backup.number("stored_bytes")? < 1 << 20, "it stored too much: {}", backup.0);
    Ok(())
}

#[tokio::test]
async fn backup_is_consistent_and_reports_its_consistency_level() -> Result<()> {
    let site = Site::start(Options::patient(2)).await?;
    let (web, db) = (Subject::run(&site, "web").await?, Subject::run(&site, "db").await?);
    let mut cases = Cases::new();
    cases.run("a group", group(&site, [&web, &db])).await;
    cases.run("no freeze", without_freeze(&site, &web)).await;
    cases.run("no guest agent", without_agent(&site)).await;
    cases.run("a deaf guest agent", deaf_agent(&site, &db)).await;
    cases.finish()?;
    web.noticed_nothing().and(db.noticed_nothing())?;
    drop((web, db));
    site.finish().await
}

/// A backup of a group freezes both guests at the same time.
async fn group(site: &Site, vms: [&Subject; 2]) -> Result<()> {
    let frozen = site.cluster.failpoints()?.hold("backup-frozen")?;
    let marks = vms.map(|vm| vm.watch.mark());
    let running = reach(&frozen, site.spawn_json("backup create web db")).await?;
    let expected = [vms[0].read()?, vms[1].read()?];
    frozen.release();
    let backups = Backup::all(&running.json().await?);
    ensure!(backups.len() == 2, "{backups:?}");
    let group = backups[0].text("group");
    ensure!(!group.is_empty() && backups[1].text("group") == group, "{backups:?}");
    for backup in &backups {
        let index = usize::from(backup.text("vm") == vms[1].name);
        backup.expect("file-system", "full")?;
        same_bytes(&site.export(backup).await?, &expected[index])?;
        vms[index].thaws(marks[index]).await?;
    }
    Ok(())
}

async fn without_freeze(site: &Site, web: &Subject) -> Result<()> {
    web.change(site, 1).await?;
    let before = web.read()?;
    let backup = site.back_up("web --no-freeze").await?;
    backup.expect("crash", "tracked")?;
    web.is_in(site, &backup, &before).await?;
    site.back_up("web --compare").await?.expect("file-system", "compared")
}

async fn without_agent(site: &Site) -> Result<()> {
    let watch = site.cluster.run(&site.cluster.guest("plain")?).await?;
    site.refused("backup create plain --require-freeze", "agent").await?;
    let backup = site.back_up("plain").await?;
    backup.expect("crash", "full")?;
    ensure!(backup.text("consistency_note").contains("agent"), "{}", backup.0);
    ensure!(site.list("plain").await?.len() == 1);
    watch.check()?;
    site.bell("vm stop plain --yes").await.map(drop)
}

/// The guest agent stops answering while the guest is frozen.
async fn deaf_agent(site: &Site, db: &Subject) -> Result<()> {
    let (frozen, mark) = (site.cluster.failpoints()?.hold("mover-frozen")?, db.watch.mark());
    let running = reach(&frozen, site.spawn_json("backup create db")).await?;
    db.tell(site, "agent-deaf", "agent deaf").await?;
    let expected = db.read()?;
    frozen.release();
    site.event(&["db", "frozen"]).await?;
    db.tell(site, "agent-revive", "agent revived").await?;
    db.thaws(mark).await?;
    same_bytes(&site.export(&Backup::only(&running.json().await?)?).await?, &expected)
}
