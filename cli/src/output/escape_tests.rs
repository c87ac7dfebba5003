//! Tests that user-supplied text cannot add lines or control sequences to rendered output.

use bellwether_proto::v1;

use super::*;

/// Renders API messages that have `text` in their free-form fields, in every way that `bell` prints them.
fn renderings(text: &str) -> Vec<String> {
    let text = || text.to_owned();
    let spec = v1::VmSpec {
        cmdline: text(),
        kernel: text(),
        oem_strings: vec![text()],
        disks: vec![v1::Disk { path: text(), ..Default::default() }],
        ..Default::default()
    };
    let machine = v1::Vm { spec: Some(spec), reason: text(), ..Default::default() };
    let event = v1::Event { text: text(), ..Default::default() };
    let log = vec![v1::TaskLine { text: text(), ..Default::default() }];
    let failed = v1::Task { error: text(), log, ..Default::default() };
    vec![
        vm(&machine, &[], &[]),
        vms(&[machine]).render(None),
        node(&v1::Node { reason: text(), ..Default::default() }),
        event_line(&event),
        finding_line(&v1::Finding { text: text(), ..Default::default() }),
        task(&failed, 0),
        checkpoint_summary(&failed),
        tasks(std::slice::from_ref(&failed), 0).render(None),
    ]
}

#[test]
fn a_line_feed_in_a_value_adds_no_line() {
    for (forged, plain) in renderings("a\nState  FAKE\x1b[2J").iter().zip(renderings("a")) {
        assert_eq!(forged.lines().count(), plain.lines().count(), "{forged}");
        assert!(forged.contains(r"a\nState  FAKE\u001b[2J"), "{forged}");
    }
}

#[test]
fn a_guest_cannot_shift_a_column_or_forge_a_line() {
    let forged = format!("x{}State  FAKE\n\x1b[2J", " ".repeat(500));
    let guest = v1::GuestInfo {
        os: forged.clone(),
        kernel: forged.clone(),
        hostname: forged.clone(),
        values: [(forged.clone(), "y".repeat(1000))].into(),
        ..Default::default()
    };
    let addresses = vec![forged, "10.0.0.7".into()];
    let machine = v1::Vm { addresses, guest: Some(guest), ..Default::default() };
    let sheet = vm(&machine, &[], &[]);
    assert_eq!(sheet.matches(r"x State FAKE\n\u001b[2J").count(), 4, "{sheet}");
    assert!(sheet.lines().all(|line| line.len() < 300), "{sheet}");
    let table = vms(&[machine]).render(None);
    assert!(table.ends_with("  10.0.0.7") && !table.contains("FAKE"), "{table}");
}
