use bellwether_types::ClusterId;
use bellwether_volume::marker::{MARKER_FILE, ensure, require};
use tempfile::tempdir;

use super::*;

fn cluster(number: u128) -> ClusterId {
    ClusterId::from_uuid(uuid::Uuid::from_u128(number))
}

#[test]
fn a_marker_identifies_one_directory_of_one_cluster() {
    let (first, second) = (tempdir().unwrap(), tempdir().unwrap());
    let (first, second) = (first.path(), second.path());
    let marker = ensure(first, cluster(1)).unwrap();
    let text = fs::read_to_string(first.join(MARKER_FILE)).unwrap();
    assert_eq!(text, format!("{} {marker}\n", cluster(1)));
    assert_fails(ensure(first, cluster(2)), &format!("another cluster, {}", cluster(1)));
    assert_eq!(ensure(first, cluster(1)).unwrap(), marker);
    require(first, cluster(1), &marker).unwrap();

    assert_fails(require(second, cluster(1), &marker), "does not exist");
    ensure(second, cluster(1)).unwrap();
    assert_fails(require(second, cluster(1), &marker), "belongs to another storage");
    assert_eq!(names(first), [MARKER_FILE]);
}

#[test]
fn a_damaged_marker_is_not_overwritten() {
    let dir = tempdir().unwrap();
    for text in [String::new(), "no marker".into(), format!("{} \n", cluster(1))] {
        fs::write(dir.path().join(MARKER_FILE), &text).unwrap();
        assert_fails(ensure(dir.path(), cluster(1)), "is damaged");
        assert_eq!(fs::read_to_string(dir.path().join(MARKER_FILE)).unwrap(), text);
    }
}
