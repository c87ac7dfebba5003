//! Hosts with two paths to the LUN.

use super::super::multipath::Paths;
use super::*;

type Multipath<'a> = Paths<Host<'a>>;

fn with_kind(number: u32, lun: &RefCell<Lun>, kind: Kind) -> Multipath<'_> {
    Paths([0, 1].map(|path| Host { kind, ..Host::new(10 * number + path, lun) }).into())
}

fn host(number: u32, lun: &RefCell<Lun>) -> Multipath<'_> {
    with_kind(number, lun, Kind::RegistrantsOnly)
}

fn writable(host: &Multipath<'_>) -> [bool; 2] {
    [host.0[0].may_write(), host.0[1].may_write()]
}

/// Reserves as earlier releases do through device-mapper: with type 1, regardless of the number of paths.
fn take_with_type_1(number: u32, lun: &RefCell<Lun>, key: ReservationKey) {
    let host = with_kind(number, lun, Kind::WriteExclusive);
    host.register(key).unwrap();
    if let Some(holder) = host.holder().unwrap() {
        host.preempt(holder, key).unwrap();
    }
    assert_eq!(host.reserve(key).unwrap(), Answer::Done);
    assert_eq!(writable(&host), [true, false]);
}

#[test]
fn the_runner_writes_on_every_path_and_its_predecessor_on_none() {
    let lun = RefCell::default();
    let (old, new) = (host(1, &lun), host(2, &lun));
    let earlier = ours(&old, key(7, 4));
    assert_eq!((writable(&old), writable(&new)), ([true; 2], [false; 2]));
    ours(&new, key(7, 5));
    release_if_taken(&old, earlier).unwrap();
    assert_eq!((writable(&old), writable(&new)), ([false; 2], [true; 2]));
}

#[test]
fn releasing_a_previously_free_lun_unregisters_all_paths() {
    let lun = RefCell::default();
    let host = host(1, &lun);
    host.0[0].is_down.set(true);
    let reservation = ours(&host, key(7, 4));
    host.0[0].is_down.set(false);
    assert!(register_again(&host, reservation).unwrap());
    release_if_taken(&host, reservation).unwrap();
    assert_eq!((lun.borrow().holder, lun.borrow().keys.len()), (None, 0));
}

#[test]
fn a_stale_runner_does_not_register_again() {
    let lun = RefCell::default();
    let mut old = host(1, &lun);
    let mut earlier = ours(&old, key(7, 4));
    ours(&host(2, &lun), key(7, 5));
    assert!(!raise(&old, &mut earlier, key(7, 6)).unwrap());
    for path in &mut old.0 {
        path.until.set(0);
        path.meanwhile = &|| panic!("a stale runner sent a command that changes the LUN");
    }
    assert_eq!(take(&old, key(7, 4)).unwrap(), Taken::Superseded);
    assert!(!register_again(&old, earlier).unwrap());
    assert_eq!(writable(&old), [false; 2]);
}

/// The runner of epoch 5 stalls while it takes the LUN or registers its paths again. Meanwhile the runner of epoch 6
/// takes over. The test puts the stall before each command in turn.
#[test]
fn a_runner_that_stalls_while_it_registers_ends_up_unable_to_write() {
    let mut takeovers = 0;
    for (is_again, path, steps) in (0..32_usize).map(|case| (case % 2 == 1, case / 2 % 2, case / 4))
    {
        let lun = RefCell::default();
        ours(&host(1, &lun), key(7, 4));
        let (last, has_come) = (host(3, &lun), Cell::new(false));
        let meanwhile = || {
            ours(&last, key(7, 6));
            has_come.set(true);
        };
        let mut late = host(2, &lun);
        let reservation = is_again.then(|| ours(&late, key(7, 5)));
        late.0[path].until.set(steps);
        late.0[path].meanwhile = &meanwhile;
        let is_ours = match reservation {
            Some(reservation) => register_again(&late, reservation).unwrap(),
            None => matches!(take(&late, key(7, 5)).unwrap(), Taken::Ours(_)),
        };
        let case = format!("again: {is_again}, path {path}, after {steps} commands");
        assert_eq!(is_ours, !has_come.get(), "{case}");
        assert_eq!((writable(&late), writable(&last)), ([is_ours; 2], [!is_ours; 2]), "{case}");
        takeovers += usize::from(has_come.get());
    }
    assert!(takeovers >= 8, "{takeovers}");
}

#[test]
fn a_lun_is_taken_with_a_path_down_which_is_registered_when_it_returns() {
    for down in [0, 1] {
        let lun = RefCell::default();
        let (old, new) = (host(1, &lun), host(2, &lun));
        ours(&old, key(7, 4));
        new.0[down].is_down.set(true);
        let reservation = ours(&new, key(7, 5));
        assert_eq!((writable(&old), writable(&new)), ([false; 2], [down != 0, down != 1]));
        new.0[down].is_down.set(false);
        assert!(register_again(&new, reservation).unwrap());
        assert_eq!(writable(&new), [true; 2]);
    }
}

#[test]
fn reserving_or_registering_fails_without_a_working_path() {
    let lun = RefCell::default();
    let host = host(1, &lun);
    let reservation = ours(&host, key(7, 4));
    host.0.iter().for_each(|path| path.is_down.set(true));
    assert!(register_again(&host, reservation).is_err());
    assert!(take(&Paths::<Host<'_>>(vec![]), key(7, 5)).is_err());
}

#[test]
fn an_epoch_is_raised_while_either_path_is_down() {
    for down in [0, 1] {
        let lun = RefCell::default();
        let (runner, stale) = (host(1, &lun), host(2, &lun));
        let mut reservation = ours(&runner, key(7, 4));
        runner.0[down].is_down.set(true);
        assert!(raise(&runner, &mut reservation, key(7, 6)).unwrap());
        assert_eq!(runner.keys().unwrap(), [key(7, 6)]);
        assert_eq!(take(&stale, key(7, 5)).unwrap(), Taken::Superseded);
    }
}

#[test]
fn registrations_that_others_have_left_do_not_survive_a_takeover() {
    let lun = RefCell::default();
    let (old, stranger, new) = (host(1, &lun), host(2, &lun), host(3, &lun));
    ours(&old, key(7, 3));
    // The old host died while it raised its epoch.
    old.0[0].change_key(key(7, 3), Some(key(7, 4))).unwrap();
    stranger.register(key(8, 9)).unwrap();
    ours(&new, key(7, 5));
    assert_eq!((writable(&old), writable(&stranger)), ([false; 2], [false; 2]));
}

#[test]
fn a_type_1_reservation_of_an_earlier_release_is_taken_over_without_a_gap() {
    for next in [1, 2] {
        for steps in 0..8 {
            let lun = RefCell::default();
            take_with_type_1(1, &lun, key(7, 4));
            let is_still_reserved = || assert!(lun.borrow().holder.is_some());
            let mut new = host(next, &lun);
            new.0[0].until.set(steps);
            new.0[0].meanwhile = &is_still_reserved;
            let reservation = ours(&new, key(7, 5));
            assert_eq!(writable(&new), [true; 2], "on host {next}");
            assert_eq!(new.keys().unwrap(), [key(7, 5); 2]);
            assert!(!reservation.was_free);
        }
    }
}

#[test]
fn an_earlier_release_and_a_host_with_one_path_take_a_multipath_lun_over() {
    let lun = RefCell::default();
    let (first, single) = (host(1, &lun), Host::new(3, &lun));
    ours(&first, key(7, 4));
    take_with_type_1(2, &lun, key(7, 5));
    assert_eq!(writable(&first), [false; 2]);
    ours(&first, key(7, 6));
    ours(&single, key(7, 7));
    assert!(single.may_write() && writable(&first) == [false; 2]);
}
