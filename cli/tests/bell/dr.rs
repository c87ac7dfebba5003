//! `bell site`, `bell replication` and `bell dr` against a mock controller.

mod mock;

use bellwether_proto::v1::*;

use self::mock::Mock;

fn replication(state: &str, achieved_rpo_ms: Option<u64>) -> Replication {
    Replication {
        id: "id-1".into(),
        name: "web".into(),
        site: "west".into(),
        state: state.into(),
        achieved_rpo_ms,
        ..Default::default()
    }
}

fn done(mode: &str, error: &str) -> RecoveryProgress {
    let point = Some(RecoveryPoint { number: 412, ..Default::default() });
    let report = RecoveryReport {
        mode: mode.into(),
        ended_ms: 1,
        error: error.into(),
        vms: vec![RecoveredVm { vm: "web".into(), point, rpo_ms: 4_200, ..Default::default() }],
        ..Default::default()
    };
    RecoveryProgress { done: true, report: Some(report), ..Default::default() }
}

#[test]
fn an_invitation_can_be_piped_into_a_pairing() {
    let (lab, mock) = Mock::serve();
    mock.reply(SiteInvitation { token: "secret-token".into(), expires_ms: 1 });
    let invited = lab.bell("site invite --quota 2G");
    assert_eq!(invited.stdout, "secret-token\n", "{invited:?}");
    let request = &mock.requests::<InviteSiteRequest>()[0];
    assert_eq!((request.valid_s, request.quota_bytes), (3600, 2 << 30));

    mock.reply(Site { name: "west".into(), ..Default::default() });
    let paired = lab.bell_with_input("site pair west -", "secret-\r\ntoken\n");
    assert_eq!(paired.stdout, "paired with site west\n", "{paired:?}");
    assert_eq!(mock.requests::<PairSiteRequest>()[0].token, "secret-token");
    assert_eq!(lab.bell("site pair west -").code, 2);
}

#[test]
fn only_the_given_settings_are_changed() {
    let (lab, mock) = Mock::serve();
    mock.reply(Site::default());
    assert_eq!(lab.bell("site set west --quota 0 --map-network lan=").code, 0);
    let request = &mock.requests::<EditSiteRequest>()[0];
    assert_eq!((request.quota_bytes, request.bytes_per_s), (Some(0), None));
    assert_eq!(request.networks["lan"], "");
    assert_eq!(request.only_mapped_networks, None);
    for flag in ["--only-mapped-networks", "--all-networks"] {
        mock.reply(Site::default());
        assert_eq!(lab.bell(&format!("site set west {flag}")).code, 0);
    }
    let requests = mock.requests::<EditSiteRequest>();
    let limits = Vec::from_iter(requests.iter().map(|it| it.only_mapped_networks));
    assert_eq!(limits, [Some(true), Some(false)]);

    mock.reply(replication("replicating", None));
    assert_eq!(lab.bell("replication set web --freeze-every off --no-witness").code, 0);
    let expected = EditReplicationRequest {
        name: "web".into(),
        settings: Some(ReplicationSettings { freeze_interval_s: Some(0), ..Default::default() }),
        witness: Some(String::new()),
        ..Default::default()
    };
    assert_eq!(mock.requests::<EditReplicationRequest>(), [expected]);
}

#[test]
fn enabling_warns_and_waits_for_the_first_point() {
    let (lab, mock) = Mock::serve();
    let notes = vec!["the link is too slow".to_owned()];
    mock.reply(Replication { notes, ..replication("first-copy", None) });
    for next in [replication("first-copy", None), replication("replicating", Some(900))] {
        mock.reply(ListReplicationsReply { replications: vec![next] });
    }
    let ran = lab.bell("replication enable web --to west --wait -o json");
    assert_eq!(ran.json()["achieved_rpo_ms"], 900, "{ran:?}");
    assert!(ran.stderr.contains("the link is too slow"), "{ran:?}");
}

#[test]
fn text_from_the_other_site_cannot_forge_output() {
    let (lab, mock) = Mock::serve();
    let problem = "full\n\x1b[2Jforged".to_owned();
    let replications = vec![Replication { problem, ..replication("behind", Some(1)) }];
    for line in ["replication status", "replication status web"] {
        mock.reply(ListReplicationsReply { replications: replications.clone() });
        let ran = lab.bell(line);
        assert!(ran.stdout.contains(r"full\n\u001b[2Jforged"), "{ran:?}");
    }
}

#[test]
fn a_failover_shows_the_data_loss_and_needs_confirmation() {
    let (lab, mock) = Mock::serve();
    let dry_runs = || -> Vec<bool> {
        mock.requests::<FailoverRequest>().iter().map(|request| request.dry_run).collect()
    };
    mock.reply(done("failover", ""));
    let ran = lab.bell("dr failover web --point 412 --no-start");
    assert_eq!((ran.code, dry_runs()), (2, vec![true]), "{ran:?}");
    assert!(ran.stderr.contains("VM web would lose up to 4.20 s"), "{ran:?}");
    assert!(ran.stderr.contains("bell dr failover web --point 412 --no-start --yes"), "{ran:?}");

    for (options, is_dry_run) in [("--dry-run --yes", true), ("--yes", false)] {
        mock.reply(done("failover", ""));
        let ran = lab.bell(&format!("dr failover web {options} -o json"));
        assert_eq!((ran.code, dry_runs()), (0, vec![is_dry_run]), "{ran:?}");
        assert_eq!(ran.json()["vms"][0]["point"]["number"], 412);
    }
}

#[test]
fn a_plan_with_one_broken_member_can_still_be_confirmed() {
    let (lab, mock) = Mock::serve();
    let mut preview = done("failover", "VM db: it is gone");
    let broken = RecoveredVm { vm: "db".into(), error: "it is gone".into(), ..Default::default() };
    preview.report.as_mut().unwrap().vms.push(broken);
    mock.reply(preview);
    let ran = lab.bell("dr plan run shop --failover");
    assert!(ran.code == 2 && ran.stderr.contains("VM db cannot be recovered"), "{ran:?}");
}

#[test]
fn a_failed_report_is_printed_and_a_missing_one_is_an_unknown_outcome() {
    let (lab, mock) = Mock::serve();
    mock.reply(done("test", "web missed its gate"));
    let ran = lab.bell("dr test web --gate heartbeat --timeout 2m -o json");
    assert_eq!(ran.code, 1, "{ran:?}");
    assert_eq!(ran.json()["error"], "web missed its gate");
    assert_eq!(mock.requests::<RecoveryTestRequest>()[0].gate_timeout_s, 120);

    mock.reply(RecoveryProgress { step: "copying".into(), ..Default::default() });
    let ran = lab.bell("dr failback web");
    assert_eq!(ran.code, 6, "{ran:?}");
    assert!(mock.requests::<SwitchoverRequest>()[0].home);
}

#[test]
fn a_plan_file_becomes_a_plan_and_its_mistakes_are_named() {
    let (lab, mock) = Mock::serve();
    let text = "name = 'shop'\r\ndrill = '@weekly'\r\n[networks]\r\nlan = 'dr'\r\n\
                [[tier]]\r\nname = 'db'\r\nvms = ['db-1']\r\ntimeout = '2m'\r\n";
    let apply = |text: &str| lab.bell(&format!("dr plan apply {}", lab.file("plan.toml", text)));
    mock.reply(RecoveryPlan { next_drill_ms: 3_600_000, ..Default::default() });
    let applied = apply(text);
    assert!(applied.stdout.contains("01:00:00 local time"), "{applied:?}");
    assert!(applied.code == 0 && applied.stderr.contains("schedule uses UTC"), "{applied:?}");
    let plan = &mock.requests::<RecoveryPlan>()[0];
    assert_eq!((plan.drill_schedule.as_str(), plan.networks["lan"].as_str()), ("@weekly", "dr"));
    assert_eq!((plan.tiers[0].vms[0].as_str(), plan.tiers[0].gate_timeout_s), ("db-1", 120));

    for text in [format!("time_zone = 'UTC'\r\n{text}"), text.replace("drill", "# drill")] {
        mock.reply(RecoveryPlan::default());
        let ran = apply(&text);
        assert!(ran.code == 0 && !ran.stderr.contains("UTC"), "{ran:?}");
    }

    for (right, wrong, named) in [("drill", "dril", "`dril`"), ("2m", "soon", "tier db")] {
        let ran = apply(&text.replace(right, wrong));
        assert!(ran.code == 2 && ran.stderr.contains(named), "{ran:?}");
    }
}

#[test]
fn invalid_or_unconfirmed_dr_commands_send_no_request() {
    let (lab, _mock) = Mock::serve();
    for line in [
        "site set west",
        "replication set web",
        "replication enable web db --to west",
        "replication disable web",
        "dr confirm web",
        "dr failover web --at 14:30 --point 3",
        "dr plan run shop",
        "dr plan run shop --switchover --dry-run",
        "dr plan run shop --test --failover",
    ] {
        assert_eq!(lab.bell(line).code, 2, "{line}");
    }
}
