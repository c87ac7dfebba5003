//! Asks a fake `virsh`, and the files of a fake Proxmox VE.

use std::fs;
use std::process::{Command, Stdio};
use std::time::Duration;

use bellwether_import::Error;
use bellwether_import::source_vm::qemu::State;
use bellwether_test_support::qemu::StorageDaemon;

use super::{Vm, host, running};
use crate::Bench;

const UUID: &str = "6695eb01-f6a4-8304-79aa-97f2502e193f";
/// It has the state in the files `id` and `saved`, and passes commands to the monitor `qmp`.
const VIRSH: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
uuid=6695eb01-f6a4-8304-79aa-97f2502e193f
case "$*" in
"list --uuid --all") echo $uuid; echo ;;
"list --uuid") test ! -S qmp || echo $uuid ;;
"dumpxml --inactive $uuid") echo '<domain>now</domain>' ;;
"dominfo $uuid") printf 'Id:    %s\nName:  web\nAutostart:  enable\nManaged save:  %s\n' $(cat id saved) ;;
"qemu-monitor-command $uuid "*) exec perl -MIO::Socket::UNIX -e '
    $qmp = IO::Socket::UNIX->new("qmp") or die "error: no monitor\n";
    print $qmp qq({"execute":"qmp_capabilities"}$ARGV[0]\n);
    while (<$qmp>) { if (/^\{"(return|error)"/ && $replies++) { print; exit } }' "$3" ;;
*) exit 1 ;;
esac"#;

fn xml(uuid: &str) -> Vec<u8> {
    format!("<domain><uuid> {uuid} </uuid><hwuuid>0</hwuuid></domain>").into_bytes()
}

/// A shell writes the program. A file that this process has written could still be open in another test's child.
fn install_virsh(bench: &Bench, script: &str) {
    bench.sh(&format!("cat > virsh <<'END'\n{script}\nEND\nchmod +x virsh"));
}

#[track_caller]
fn assert_unknown(state: State, text: &str) {
    assert!(matches!(&state, State::Unknown(why) if why.contains(text)), "{state:?}");
}

#[test]
fn a_libvirt_domain_is_copied_through_virsh() {
    let mut vm = Vm::new();
    install_virsh(&vm.bench, VIRSH);
    vm.bench.sh("echo 7 > id; echo no > saved");
    let status = vm.host.inspect("web.xml", &xml(UUID), None);
    assert_eq!(status.description.unwrap(), b"<domain>now</domain>\n");
    assert_eq!(status.autostarts, Some(true));

    let live = vm.open(running(status.state)).unwrap();
    let marks = live.create_marks().unwrap();
    let copy = vm.copy(&live, || vm.qemu.write(0, 0, &[1; 512])).unwrap();
    vm.assert_clean();
    vm.qemu.quit();
    assert!(matches!(live.plan_marks(), Err(Error::QemuEnded)));
    vm.assert_catches_up(&marks[0], copy);
}

#[test]
fn a_libvirt_domain_is_off_only_if_libvirt_says_so() {
    let bench = Bench::new();
    let mut host = host(&bench);
    let state = |description: &[u8]| host.inspect("web.xml", description, None).state;
    assert_unknown(state(&xml(UUID)), "virsh is not installed");
    install_virsh(&bench, VIRSH);
    bench.sh("echo - > id; echo no > saved");
    assert!(matches!(state(&xml(UUID)), State::Off));
    bench.sh("echo yes > saved");
    assert!(matches!(state(&xml(UUID)), State::Saved));
    bench.sh("echo unknown > saved");
    assert_unknown(state(&xml(UUID)), "does not show");
    assert_unknown(state(&xml(&UUID.replace('6', "7"))), "has no domain");
    assert_unknown(state(&xml("--help")), "has no UUID");
    install_virsh(&bench, "#!/bin/sh\necho 'error: failed to connect' >&2; exit 1");
    assert_unknown(state(&xml(UUID)), "`virsh list` has failed: failed to connect");
    install_virsh(&bench, "#!/bin/sh\nexec sleep 600");
    host.timeout = Duration::from_millis(50);
    assert_unknown(host.inspect("web.xml", &xml(UUID), None).state, "in time");
}

#[test]
fn a_proxmox_vm_is_known_only_on_its_own_host() {
    let bench = Bench::new();
    let host = host(&bench);
    let config = format!("memory: 512\nsmbios1: uuid={UUID}\n");
    let inspect = || host.inspect("100.conf", config.as_bytes(), None);
    assert_unknown(inspect().state, "this host has no");
    bench.sh("mkdir -p run pve/qemu-server pve/ha");
    let present = bench.path("pve/qemu-server/100.conf");
    fs::write(&present, config.replace('6', "7")).unwrap();
    assert_unknown(inspect().state, "describes another VM");
    fs::write(&present, config.replace("512", "1024")).unwrap();
    assert_eq!(inspect().description, fs::read(&present).ok());
    assert!(matches!(inspect().state, State::Off));

    assert_eq!(inspect().is_ha_resource, Some(false));
    bench.sh("printf 'vm: 1000\n\tcomment vm: 100\n\nct: 100\n' > pve/ha/resources.cfg");
    assert_eq!(inspect().is_ha_resource, Some(false));
    bench.sh("printf '\nvm: 100\n\tstate started\n' >> pve/ha/resources.cfg");
    assert_eq!(inspect().is_ha_resource, Some(true));

    let mut qemu = StorageDaemon::start(&bench.path("run/100.qmp"), &[bench.path("disk.raw")]);
    running(inspect().state);
    qemu.kill();
    assert!(matches!(inspect().state, State::Off));

    let pid_file = bench.path("run/100.pid");
    fs::write(&pid_file, format!("{}\n", std::process::id())).unwrap();
    assert!(matches!(inspect().state, State::Off), "the ID belongs to another process now");
    let mut command = Command::new("sh");
    command.args(["-c", "echo $$ > $0; read line"]).arg(&pid_file).stdin(Stdio::piped());
    let mut process = command.spawn().unwrap();
    bellwether_test_support::wait::eventually("it runs", || {
        matches!(inspect().state, State::Running(_))
    });
    process.wait().unwrap();
    assert!(matches!(inspect().state, State::Off));
}

#[test]
fn a_missing_monitor_does_not_prove_that_a_vm_is_off() {
    let mut vm = Vm::new();
    vm.qemu.kill();
    let state = |name| vm.host.inspect("web.xml", b"", Some(&vm.bench.path(name))).state;
    assert!(matches!(state("qmp"), State::Off));
    assert_unknown(state("typo"), "cannot be reached");
    assert_unknown(state("disk.raw"), "cannot be reached");
}
