//! Tests `bellwether-controller admin-identity` and `renew` from the command line.

use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, SystemTime};

use bellwether_member::{MemberRole, Ports};
use bellwether_pki::{
    AGENT_PORT_ROLES, Ca, IdentityFiles, Role, ServeLimits, Validity, serve_tls, server_config,
};
use bellwether_proto::v1;
use futures::{StreamExt, TryStreamExt};
use tokio::net::TcpListener;

use crate::cluster::{Cluster, init};

const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Runs `bellwether-controller VERB --data-dir DIR WORDS...` with the restrictive umask 077.
fn controller(verb: &str, data_dir: &Path, words: &[&str]) -> Output {
    let command = "umask 077; exec \"$0\" \"$@\"";
    Command::new("sh")
        .args(["-c", command, env!("CARGO_BIN_EXE_bellwether-controller"), verb, "--data-dir"])
        .arg(data_dir)
        .args(words)
        .output()
        .unwrap()
}

/// Replaces the certificate in `dir` with one that expired an hour ago, and returns its expiry time.
fn expire(ca: &Ca, dir: &Path) -> SystemTime {
    let path = dir.join("cert.pem");
    let ended = SystemTime::now() - Duration::from_secs(3600);
    let validity = Validity { not_before: ended - YEAR, not_after: ended };
    let old = ca.renew(&std::fs::read_to_string(&path).unwrap(), validity).unwrap();
    std::fs::write(path, old.pem()).unwrap();
    assert!(
        IdentityFiles::load(dir).unwrap_err().to_string().contains("bellwether-controller renew")
    );
    ended
}

#[test]
fn a_second_administrator_has_an_identity_of_their_own() {
    let place = tempfile::tempdir().unwrap();
    let report = init(place.path(), "127.0.0.1".parse().unwrap());
    let to = place.path().join("ada");
    let words = ["--name", "ada", "--to", to.to_str().unwrap()];
    let made = controller("admin-identity", &report.data_dir, &words);
    assert!(made.status.success(), "{made:?}");
    let ada = IdentityFiles::load(&to).unwrap();
    assert_eq!((ada.role(), ada.identity().name.as_str()), (Role::Admin, "ada"));
    assert!(ada.ca().is_none(), "an administrator cannot issue certificates");
    let stdout = String::from_utf8(made.stdout).unwrap();
    assert!(
        stdout.contains("bell context add lab --endpoint 127.0.0.1:7400 --identity"),
        "{stdout}"
    );
    let again = controller("admin-identity", &report.data_dir, &words);
    assert!(!again.status.success(), "it is not overwritten");
    let not_a_controller = controller("admin-identity", &to, &["--name", "eve", "--to", "eve"]);
    assert!(!not_a_controller.status.success());
}

#[test]
fn certificates_are_renewed_even_when_they_have_expired() {
    let place = tempfile::tempdir().unwrap();
    let report = init(place.path(), "127.0.0.1".parse().unwrap());
    let ca = Ca::load(&report.data_dir).unwrap();
    let in_four_years = SystemTime::now() + 4 * YEAR;

    expire(&ca, &report.data_dir);
    let renewed = controller("renew", &report.data_dir, &[]);
    assert!(renewed.status.success(), "{renewed:?}");
    let files = IdentityFiles::load(&report.data_dir).unwrap();
    assert!(files.expires_at().unwrap() > in_four_years);
    let mode = std::fs::metadata(report.data_dir.join("cert.pem")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o644, "the unit's user reads what root has written");

    // To renew someone else's certificate, here the administrator's, the controller needs only the certificate file. It
    // prints the new certificate.
    let admin = &report.admin.dir;
    expire(&ca, admin);
    let path = admin.join("cert.pem");
    let renewed = controller("renew", &report.data_dir, &["--certificate", path.to_str().unwrap()]);
    assert!(renewed.status.success(), "{renewed:?}");
    std::fs::write(&path, renewed.stdout).unwrap();
    assert!(IdentityFiles::load(admin).unwrap().expires_at().unwrap() > in_four_years);
}

/// Imitates a node's agent whose certificate has expired since the agent started.
async fn serve_expired(cluster: &Cluster, dir: &Path, address: IpAddr) {
    let ended = expire(&Ca::load(&cluster.report.data_dir).unwrap(), dir);
    let files = IdentityFiles::load_at(dir, ended - Duration::from_secs(60)).unwrap();
    let listener = TcpListener::bind((address, Ports::default().agent)).await.unwrap();
    let tls = server_config(&files, AGENT_PORT_ROLES).unwrap();
    let connections = serve_tls(listener, tls, ServeLimits::default());
    tokio::spawn(connections.for_each(async |_connection| {}));
}

#[tokio::test]
async fn member_with_an_expired_certificate_is_reported() {
    let cluster = Cluster::start().await;
    let token = cluster.token(MemberRole::Agent).await;
    let beta = cluster.join(MemberRole::Agent, "beta", 2, token).await.unwrap();
    serve_expired(&cluster, &cluster.path("beta"), beta.address).await;

    let asked = cluster.admin().validate_cluster(v1::ValidateClusterRequest {}).await;
    let findings: Vec<_> = asked.unwrap().into_inner().try_collect().await.unwrap();
    let found = findings.iter().find(|it| it.check == "certificate").unwrap();
    assert_eq!((found.node.as_str(), found.verdict.as_str()), ("beta", "failed"), "{found:?}");
    assert!(found.text.contains("the agent's certificate has expired"), "{found:?}");
}
