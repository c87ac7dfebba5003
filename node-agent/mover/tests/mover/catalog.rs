use super::*;

fn keep_last(last: u32) -> v1::PruneJob {
    v1::PruneJob { keep: Some(v1::Retention { last, ..<_>::default() }), ..<_>::default() }
}

#[tokio::test]
async fn a_repository_opens_only_with_its_key_and_its_id() {
    let site = Site::new().await;
    let job = site.job(Job::Open(<_>::default()));
    let Output::Opened(opened) = Running::start(job.clone()).next().await.unwrap() else {
        panic!()
    };
    assert!(!opened.created && opened.name == "main");
    let run = |job| Running::start(job).finish();
    run(v1::MoverJob { repository_id: opened.id, ..job.clone() }).await.unwrap();
    run(v1::MoverJob { repository_id: "0".repeat(32), ..job.clone() }).await.unwrap_err();
    let secrets = Some(v1::RepositorySecrets { key: vec![8; 32], ..<_>::default() });
    assert_fails(run(v1::MoverJob { secrets, ..job }).await, Code::FailedPrecondition, "key");
}

#[tokio::test]
async fn prune_keeps_pinned_backups_and_those_of_other_policies() {
    let site = Site::new().await;
    let mut backups = Vec::new();
    for (seed, policy) in (100..).zip(["", "nightly", "nightly", "nightly"]) {
        site.write(0, &noise(seed, MIB));
        let job = v1::BackupJob { policy: policy.into(), ..site.backup_job() };
        backups.extend(site.run(Job::Backup(job)).await.unwrap().backups);
    }
    let prune = |job| site.run(Job::Prune(job));
    let dry = prune(v1::PruneJob { dry_run: true, ..keep_last(1) }).await.unwrap();
    assert_eq!(dry.backups, backups[..3]);
    // Nothing is deleted until the leader has allowed it.
    let mut unanswered = site.start(Job::Prune(keep_last(3)));
    let named = v1::Backup { id: backups[0].id.clone(), ..<_>::default() };
    assert_eq!(unanswered.next().await.unwrap(), Output::Listed(named));
    unanswered.pass_until(BackupStage::Prepared).await;
    unanswered.close().await.unwrap_err();
    assert_eq!(site.list(VM_ID).await, backups);
    assert_eq!(site.list("db").await, []);

    let (policy, pinned) = ("nightly".into(), vec![backups[1].id.clone()]);
    let pruned =
        prune(v1::PruneJob { policy, pinned: pinned.clone(), ..keep_last(1) }).await.unwrap();
    assert_eq!(pruned.backups, [backups.remove(2)]);
    assert!(pruned.freed_bytes >= MIB && pruned.notes[0].contains(&pinned[0]), "{pruned:?}");

    let delete = v1::PruneJob { delete_id: pinned[0].clone(), ..<_>::default() };
    let refused = prune(v1::PruneJob { pinned, ..delete.clone() }).await;
    assert_fails(refused, Code::FailedPrecondition, "being restored");
    assert_eq!(prune(delete.clone()).await.unwrap().backups, [backups.remove(1)]);
    assert_fails(prune(delete).await, Code::NotFound, "has no backup");
    assert_eq!(site.list("web").await, backups);
    site.back_up_by("unchanged").await;
}

#[tokio::test]
async fn a_prune_spares_other_clusters_and_prefers_good_backups_to_damaged_ones() {
    let site = Site::new().await;
    let mut backups = Vec::new();
    for cluster in ["there", "here", "here", "here"] {
        let vm = Some(v1::BackedUpVm { cluster_id: cluster.into(), ..<_>::default() });
        let job = v1::BackupJob { policy: "nightly".into(), vm, ..site.backup_job() };
        backups.extend(site.run(Job::Backup(job)).await.unwrap().backups);
    }
    let (policy, cluster_id) = ("nightly".into(), "here".into());
    let job =
        v1::PruneJob { policy, cluster_id, damaged: vec![backups[3].id.clone()], ..keep_last(1) };
    assert_eq!(site.run(Job::Prune(job)).await.unwrap().backups, backups[1..2]);
}

#[tokio::test]
async fn a_prune_keeps_a_backup_for_as_long_as_another_cluster_pins_it() {
    let site = Site::new().await;
    let backups = [site.back_up().await, site.back_up().await];
    let oldest = vec![backups[0].id.clone()];
    let pins = |cluster: &str, add: &[String], keep: &[String]| {
        let job = v1::PinJob { cluster_id: cluster.into(), add: add.into(), keep: keep.into() };
        site.run(Job::Pin(job))
    };
    let prune = |job| site.run(Job::Prune(v1::PruneJob { cluster_id: "here".into(), ..job }));
    pins("there", &oldest, &[]).await.unwrap();
    assert_eq!(pins("here", &[], &[]).await.unwrap().backups, []);
    assert_eq!(pins("there", &[], &oldest).await.unwrap().backups[0].id, oldest[0]);
    for dry_run in [true, false] {
        let kept = prune(v1::PruneJob { dry_run, ..keep_last(1) }).await.unwrap();
        assert!(kept.backups.is_empty() && kept.notes[0].contains("there"), "{kept:?}");
    }
    let delete = v1::PruneJob { delete_id: oldest[0].clone(), ..<_>::default() };
    assert_fails(prune(delete).await, Code::FailedPrecondition, "being restored");

    pins("there", &[], &[]).await.unwrap();
    assert_eq!(prune(keep_last(1)).await.unwrap().backups, backups[..1]);
    assert_fails(pins("there", &oldest, &[]).await, Code::NotFound, "no backup");
}

#[tokio::test]
async fn a_prune_releases_the_pins_of_the_named_cluster_only() {
    let site = Site::new().await;
    let backups = [site.back_up().await, site.back_up().await, site.back_up().await];
    for (cluster, backup) in ["gone", "alive"].into_iter().zip(&backups) {
        let add = vec![backup.id.clone()];
        let job = v1::PinJob { cluster_id: cluster.into(), add, keep: Vec::new() };
        site.run(Job::Pin(job)).await.unwrap();
    }
    let prune = |job| site.run(Job::Prune(job));
    let release = v1::PruneJob { release_pins_of: "gone".into(), ..keep_last(1) };
    let dry = prune(v1::PruneJob { dry_run: true, ..release.clone() }).await.unwrap();
    assert_eq!(dry.backups, backups[..1]);
    let delete = v1::PruneJob { delete_id: backups[0].id.clone(), ..<_>::default() };
    assert_fails(prune(delete).await, Code::FailedPrecondition, "--release-pins-of gone");
    assert_eq!(prune(release).await.unwrap().backups, backups[..1]);
}

#[tokio::test]
async fn verify_detects_damage_and_the_next_backup_compares_the_whole_disk() {
    let site = Site::new().await;
    let backup = site.back_up().await;
    let verify = |vm: &str| site.run(Job::Verify(v1::VerifyJob { vm: vm.into() }));
    let sound = verify("web").await.unwrap();
    assert_eq!((sound.backup_count, sound.damaged), (1, Vec::new()));
    assert_fails(verify("db").await, Code::NotFound, "no backup of VM db");

    site.damage();
    assert_eq!(verify("").await.unwrap().damaged[0].id, backup.id);
    let next = site.back_up_by("compared").await;
    assert!(next.files[0].method_note.contains("damaged"), "{next:?}");
}

#[tokio::test]
async fn a_backup_from_a_clock_that_was_ahead_does_not_outlive_newer_ones() {
    let site = Site::new().await;
    let job = v1::BackupJob { begun_ms: 720 * HOUR_MS, ..site.backup_job() };
    let ahead = site.run(Job::Backup(job)).await.unwrap().backups.remove(0);
    let newer = site.back_up().await;
    assert!(newer.at_ms < ahead.at_ms && newer.order > ahead.order);
    assert_eq!(site.run(Job::Prune(keep_last(1))).await.unwrap().backups, [ahead]);
    let newest = site.back_up().await;
    assert_eq!(site.run(Job::Prune(keep_last(1))).await.unwrap().backups, [newer]);
    assert_eq!(site.list(VM_ID).await, [newest]);

    // The leader knows of a backup in another repository.
    let job = v1::BackupJob { after_order: 900 * HOUR_MS, ..site.backup_job() };
    assert_eq!(site.run(Job::Backup(job)).await.unwrap().backups[0].order, 900 * HOUR_MS + 1);
}
