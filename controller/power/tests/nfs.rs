//! Tests `bellwether-nfs-revoke`, which a fence agent calls on an NFS server, with stubs for `exportfs` and
//! `getent`.

use std::path::Path;
use std::process::Command;

struct Server {
    dir: tempfile::TempDir,
}

impl Server {
    /// Creates a server with these exports. `lines` are in the format of `exportfs -s`.
    fn exporting(lines: &str) -> Self {
        let server = Self { dir: tempfile::tempdir().unwrap() };
        for table in ["exports", "etab"] {
            std::fs::write(server.dir.path().join(table), lines).unwrap();
        }
        std::fs::create_dir(server.dir.path().join("clients")).unwrap();
        server
    }

    /// Runs the script, and returns its exit status.
    fn revoke(&self, arguments: &str) -> i32 {
        let here = Path::new(env!("CARGO_MANIFEST_DIR"));
        let script = here.join("../../deploy/nfs/bellwether-nfs-revoke");
        let clients = self.dir.path().join("clients");
        let script = std::fs::read_to_string(script).unwrap();
        let script = script.replace("/proc/fs/nfsd/clients", clients.to_str().unwrap());
        let records = self.dir.path().join("records");
        let script = script.replace("/run/bellwether-nfs-revoke", records.to_str().unwrap());
        let path = format!("{}/tests/nfs:{}", here.display(), std::env::var("PATH").unwrap());
        let mut shell = Command::new("sh");
        shell.args(["-c", &script, "bellwether-nfs-revoke"]).args(arguments.split(' '));
        shell.env("NFS", self.dir.path()).env("PATH", path).status().unwrap().code().unwrap()
    }

    fn shuts_out(&self, host: &str) -> bool {
        self.revoke(&format!("-s {host}")) == 3
    }

    /// The current exports, sorted.
    fn exports(&self) -> Vec<String> {
        let table = std::fs::read_to_string(self.dir.path().join("etab")).unwrap();
        let mut lines: Vec<String> = table.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    }

    /// Changes the current exports, but not /etc/exports.
    fn export_by_hand(&self, lines: &str) {
        std::fs::write(self.dir.path().join("etab"), lines).unwrap();
    }

    /// Shuts a host out and readmits it. Returns the export entries that were added in between.
    fn entries_that_shut_out(&self, host: &str) -> Vec<String> {
        let before = self.exports();
        assert_eq!(self.revoke(host), 0);
        assert!(self.shuts_out(host));
        let new = self.exports().into_iter().filter(|line| !before.contains(line)).collect();
        assert_eq!(self.revoke(&format!("-u {host}")), 0);
        assert_eq!(self.exports(), before);
        new
    }
}

/// /etc/exports can have exports both to a network and to single hosts.
#[test]
fn a_host_stays_shut_out_when_other_hosts_are_revoked_and_restored() {
    let server = Server::exporting(
        "/srv  10.0.0.0/24(sync,rw)\n/opt  10.0.0.2(sync,rw)\n/opt  10.0.0.3(sync,rw)\n",
    );
    assert_eq!((server.revoke("10.0.0.2"), server.revoke("10.0.0.3")), (0, 0));
    assert!(server.shuts_out("10.0.0.2") && server.shuts_out("10.0.0.3"));
    assert_eq!(server.revoke("-u 10.0.0.3"), 0);
    assert!(server.shuts_out("10.0.0.2") && !server.shuts_out("10.0.0.3"));
    assert_eq!(server.revoke("-u 10.0.0.2"), 0);
    assert!(!server.shuts_out("10.0.0.2"));
}

#[test]
fn a_path_that_a_host_could_only_ever_read_does_not_shut_it_out() {
    let server = Server::exporting("/iso  10.0.0.2(sync,ro)\n/srv  10.0.0.0/24(sync,rw)\n");
    assert!(!server.shuts_out("10.0.0.2"));
    assert_eq!(server.revoke("10.0.0.2"), 0);
    // An address that is a suffix of the revoked one must not match.
    assert!(server.shuts_out("10.0.0.2") && !server.shuts_out("0.0.0.2"));
}

#[test]
fn revoking_a_host_exported_by_name_keeps_its_name_and_export_options() {
    let server = Server::exporting(
        "/srv  n3.example(rw,root_squash)\n/srv  n2.example(rw,no_root_squash)\n/opt  *(rw)\n",
    );
    assert_eq!(
        server.entries_that_shut_out("10.0.0.2"),
        ["/opt  n2.example(ro)", "/srv  n2.example(ro,no_root_squash)"]
    );
}

#[test]
fn only_exports_that_let_the_host_write_are_changed() {
    let server = Server::exporting(
        "/mask  10.0.0.0/255.255.254.0(rw)\n/wildcard  *.Example(sec=krb5,rw,sec=sys,rw)\n\
         /netgroup  @hypervisors(rw)\n/with\\0401  *(rw)\n/v6  fd00::/64(rw)\n\
         /other-network  10.0.0.4/30(rw)\n/other-host  10.0.0.20(rw)\n/other-name  n3.example(rw)\n\
         /other-wildcard  *.test(rw)\n/other-netgroup  @desktops(rw)\n\
         /read-only  *(rw)\n/read-only  10.0.0.0/8(ro)\n",
    );
    assert_eq!(
        server.entries_that_shut_out("10.0.0.2"),
        [
            "/mask  10.0.0.2(ro)",
            "/netgroup  10.0.0.2(ro)",
            "/wildcard  10.0.0.2(sec=krb5,ro,sec=sys,ro)",
            "/with\\0401  10.0.0.2(ro)"
        ]
    );
    assert_eq!(
        server.entries_that_shut_out("fd00::2"),
        ["/read-only  fd00::2(ro)", "/v6  fd00::2(ro)", "/with\\0401  fd00::2(ro)"]
    );
}

#[test]
fn exports_that_differ_from_the_file_stay_as_they_are() {
    let server = Server::exporting("/srv  10.0.0.0/24(rw)\n/withdrawn  *(rw)\n");
    server.export_by_hand("/srv  10.0.0.0/24(rw)\n/by-hand  10.0.0.2(rw)\n");
    assert_eq!(server.entries_that_shut_out("10.0.0.2").len(), 2);
}

#[test]
fn an_address_that_no_export_lets_write_is_an_error() {
    let server = Server::exporting("/srv  10.0.0.0/24(rw)\n");
    for arguments in ["10.0.1.2", "-s 10.0.1.2", "-u 10.0.1.2"] {
        assert_eq!(server.revoke(arguments), 1, "{arguments}");
    }
    assert_eq!(server.revoke("10.0.0"), 2);
    assert_eq!(server.exports(), ["/srv  10.0.0.0/24(rw)"]);
}

#[test]
fn only_the_locks_of_that_host_are_dropped() {
    let server = Server::exporting("/srv  *(rw)\n");
    let client = |number: usize| server.dir.path().join(format!("clients/{number}"));
    for (number, address) in ["10.0.0.2", "[fd00::2]", "10.0.0.20"].iter().enumerate() {
        std::fs::create_dir(client(number)).unwrap();
        let info = format!("clientid: 0x1\naddress: \"{address}:812\"\nstatus: confirmed\n");
        std::fs::write(client(number).join("info"), info).unwrap();
    }
    assert_eq!((server.revoke("10.0.0.2"), server.revoke("FD00:0::2")), (0, 0));
    assert_eq!([0, 1, 2].map(|number| client(number).join("ctl").exists()), [true, true, false]);
}

/// An earlier version of `bellwether-nfs-revoke` shut a host out by replacing its name with its address in every
/// export, and kept no record of the change. The current version must still be able to undo that.
#[test]
fn access_is_restored_for_a_host_that_an_earlier_script_version_shut_out() {
    let server =
        Server::exporting("/srv  n2.example(rw)\n/srv  n3.example(rw)\n/opt  10.1.0.0/16(rw)\n");
    server.export_by_hand(
        "/srv  10.0.0.2(ro)\n/srv  n3.example(ro)\n/opt  10.0.0.2(ro)\n/opt  10.1.0.0/16(rw)\n",
    );
    assert!(server.shuts_out("10.0.0.2"));
    assert_eq!(server.revoke("-u 10.0.0.2"), 0);
    assert_eq!(
        server.exports(),
        ["/opt  10.1.0.0/16(rw)", "/srv  n2.example(rw)", "/srv  n3.example(ro)"]
    );
}

#[test]
fn undoing_a_revocation_ignores_exports_saved_before_a_reload() {
    let server = Server::exporting("/a  10.0.0.2(rw)\n/b  10.0.0.2(rw)\n");
    assert_eq!(server.revoke("10.0.0.2"), 0);
    server.export_by_hand("/a  10.0.0.2(rw)\n/b  10.0.0.2(ro)\n");
    assert_eq!((server.revoke("10.0.0.2"), server.revoke("-u 10.0.0.2")), (0, 0));
    assert_eq!(server.exports(), ["/a  10.0.0.2(rw)", "/b  10.0.0.2(ro)"]);
}
