//! The reservation of a LUN that is a storage.

use bellwether_types::{ClusterId, NodeId};

use super::super::storage::{announce, confirm, is_vacated, take, vacate};
use super::*;

fn server_key(cluster: u128, epoch: u32, node: u64) -> ServerKey {
    ServerKey::new(ClusterId::from_uuid(Uuid::from_u128(cluster)), epoch, NodeId(node))
}

fn multipath_host(number: u32, lun: &RefCell<Lun>) -> Host<'_> {
    Host { kind: Kind::RegistrantsOnly, ..Host::new(number, lun) }
}

fn serve(host: &Host<'_>, key: ServerKey) -> Result<(), Refusal> {
    announce(host, key).unwrap()?;
    take(host, key).unwrap()
}

#[test]
fn a_server_learns_of_its_successor_before_its_writes_fail() {
    let lun = RefCell::default();
    let (old, new) = (multipath_host(1, &lun), multipath_host(2, &lun));
    let (first, second) = (server_key(7, 1, 1), server_key(7, 2, 2));
    announce(&old, first).unwrap().unwrap();
    assert!(!is_vacated(&old, first).unwrap(), "the array may have lost a running server's key");
    take(&old, first).unwrap().unwrap();

    announce(&new, second).unwrap().unwrap();
    assert_eq!(confirm(&old, first).unwrap(), Err(Refusal::Superseded { epoch: 2 }));
    assert!(old.may_write() && !is_vacated(&new, second).unwrap());
    vacate(&old, first).unwrap();
    assert!(is_vacated(&new, second).unwrap());
    take(&new, second).unwrap().unwrap();
    assert!(new.may_write() && !old.may_write());
    assert_eq!(serve(&old, first), Err(Refusal::Superseded { epoch: 2 }));
    assert!(!old.may_write());
}

#[test]
fn a_stopped_server_keeps_others_out_and_starts_again_in_its_epoch() {
    let lun = RefCell::default();
    let (host, other) = (Host::new(1, &lun), Host::new(2, &lun));
    let key = server_key(7, 1, 1);
    serve(&host, key).unwrap();
    vacate(&host, key).unwrap();
    assert_eq!(serve(&other, server_key(8, 9, 2)), Err(Refusal::OtherOwner));
    assert!(!other.may_write());
    announce(&host, key).unwrap().unwrap();
    assert!(is_vacated(&host, key).unwrap());
    take(&host, key).unwrap().unwrap();
}

#[test]
fn a_server_that_stalls_at_any_command_never_preempts_its_successor() {
    for commands in 0..16 {
        let lun = RefCell::default();
        serve(&multipath_host(1, &lun), server_key(7, 1, 1)).unwrap();
        // The two have one epoch, as after a recovery from an old backup.
        let (latest, key) = (multipath_host(3, &lun), server_key(7, 2, 3));
        let has_run = Cell::new(false);
        let meanwhile = || has_run.set(serve(&latest, key).is_ok());
        let stalled =
            Host { until: Cell::new(commands), meanwhile: &meanwhile, ..multipath_host(2, &lun) };
        let _any = announce(&stalled, server_key(7, 2, 2))
            .and_then(|announced| Ok(announced.and(take(&stalled, server_key(7, 2, 2))?)));
        if has_run.get() {
            assert_eq!(confirm(&latest, key).unwrap(), Ok(()), "after {commands} commands");
            assert!(confirm(&stalled, server_key(7, 2, 2)).unwrap().is_err());
        }
    }
}
