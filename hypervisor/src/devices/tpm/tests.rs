//! These tests act as the guest's driver, against the real swtpm and against one that misbehaves.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;

use bellwether_test_support::wait::eventually;
use parking_lot::MutexGuard;

use super::crb::*;
use super::store::COPY_BYTES;
use super::*;
use crate::base::gate::Hold;
use crate::devices::nvram::AREA_BYTES;
use crate::devices::saved::{decode, encode};

const LONG: Duration = Duration::from_secs(60);
const SECOND_COPY: usize = COPY_BYTES as usize;

const STARTUP: &str = "8001 00000144 0000";
const READ_PCR_16: &str = "8001 0000017e 00000001 000b 03 000001";
const START_SESSION: &str = "8001 00000176 40000007 40000007 0010 0102030405060708090a0b0c0d0e0f10 \
                             0000 01 0010 000b";
const READ_SESSION_DIGEST: &str = "8001 00000189 03000000";
/// A `TPM2_PCR_Extend` command for PCR 16. Its handles are followed by an empty password.
const EXTEND_PCR_16: &str = "8002 00000182 00000010 00000009 40000009 0000 00 0000 00000001 000b \
                             1111111111111111111111111111111111111111111111111111111111111111";
const DEFINE_INDEX: &str = "8002 0000012a 40000001 00000009 40000009 0000 00 0000 \
                            0000 000e 01500000 000b 00020002 0000 0004";
const WRITE_INDEX: &str =
    "8002 00000137 40000001 01500000 00000009 40000009 0000 00 0000 0004 6b657074 0000";
const READ_INDEX: &str = "8002 0000014e 40000001 01500000 00000009 40000009 0000 00 0000 0004 0000";
/// SHA-256 of 32 bytes of zeros and the digest above.
const EXTENDED_ONCE: &str = "8878b15a7d6a3a4f464e8f9f42591dbc0cf4bedea0ec309003d2b2ee53655ef8";

fn bytes(hex: &str) -> Vec<u8> {
    let hex = hex.replace(' ', "");
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

/// Builds a command from hexadecimal text, inserting its size after the tag.
fn command(hex: &str) -> Vec<u8> {
    let mut command = bytes(hex);
    let size = command.len() as u32 + 4;
    command.splice(2..2, size.to_be_bytes());
    command
}

fn code(response: &[u8]) -> u32 {
    u32::from_be_bytes(response[6..10].try_into().unwrap())
}

/// A disk with a write cache, which can lose power.
#[derive(Clone)]
struct Disk(Arc<Mutex<FakeDisk>>);

struct FakeDisk {
    cached: Vec<u8>,
    durable: Vec<u8>,
    writes: usize,
    /// The number of the write that fails after its first sector, and the error that all accesses return from then on.
    fails_at: Option<(usize, ErrorKind)>,
}

impl Disk {
    fn blank() -> Self {
        Self::holding(vec![0; AREA_BYTES as usize])
    }

    fn holding(durable: Vec<u8>) -> Self {
        let platter = FakeDisk { cached: durable.clone(), durable, writes: 0, fails_at: None };
        Self(Arc::new(Mutex::new(platter)))
    }

    fn durable(&self) -> Vec<u8> {
        self.0.lock().durable.clone()
    }

    fn fail_after(&self, writes: usize, kind: ErrorKind) {
        let mut platter = self.0.lock();
        platter.fails_at = Some((platter.writes + writes, kind));
    }

    fn working(&self) -> io::Result<MutexGuard<'_, FakeDisk>> {
        let platter = self.0.lock();
        match platter.fails_at {
            Some((at, kind)) if platter.writes > at => Err(kind.into()),
            _ => Ok(platter),
        }
    }
}

impl Medium for Disk {
    fn name(&self) -> String {
        "/nvram".into()
    }

    fn read(&self, offset: u64, data: &mut [u8]) -> io::Result<()> {
        data.copy_from_slice(&self.working()?.cached[offset as usize..][..data.len()]);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut platter = self.working()?;
        platter.writes += 1;
        if let Some((_, kind)) = platter.fails_at.filter(|(at, _)| platter.writes > *at) {
            platter.durable[offset as usize..][..512].copy_from_slice(&data[..512]);
            return Err(kind.into());
        }
        platter.cached[offset as usize..][..data.len()].copy_from_slice(data);
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        let mut platter = self.working()?;
        platter.durable = platter.cached.clone();
        Ok(())
    }
}

struct Driver {
    tpm: Tpm,
    gate: Arc<Gate>,
}

impl Driver {
    /// Creates a TPM whose gate is closed, and which has no state yet.
    fn new(swtpm: Swtpm, disk: &Disk) -> Self {
        let gate = Arc::new(Gate::new());
        Self { tpm: Tpm::new(swtpm, disk.clone(), Arc::clone(&gate)).unwrap(), gate }
    }

    fn real(disk: &Disk) -> Self {
        let control = bellwether_jail::swtpm::start().expect("run `cargo xtask setup`");
        Self::new(Swtpm::connect(control, LONG).unwrap(), disk)
    }

    fn booted(disk: &Disk) -> Self {
        let driver = Self::real(disk);
        driver.tpm.power_on().unwrap();
        driver.gate.release(Hold::NotStarted);
        driver.succeed(STARTUP);
        driver
    }

    fn restored(disk: &Disk, saved: &TpmV1) -> Self {
        let driver = Self::real(disk);
        driver.tpm.restore(saved).unwrap();
        driver.gate.release(Hold::NotStarted);
        driver
    }

    /// Creates a running TPM with a fake swtpm. Also returns swtpm's ends of the control and data channels.
    fn faked(timeout: Duration) -> (Self, [UnixStream; 2]) {
        let [(control, theirs), (data, their_data)] = [(); 2].map(|()| UnixStream::pair().unwrap());
        let driver = Self::new(Swtpm::on(control, data, timeout), &Disk::blank());
        driver.tpm.0.state.lock().blobs = Some(BlobsV1 { permanent: vec![1], volatile: vec![2] });
        driver.gate.release(Hold::NotStarted);
        (driver, [theirs, their_data])
    }

    fn register(&self, offset: u64) -> u32 {
        let mut data = [0; 4];
        self.tpm.read(offset, &mut data);
        u32::from_le_bytes(data)
    }

    fn send(&self, command: &[u8]) {
        (BUFFER..).step_by(8).zip(command.chunks(8)).for_each(|(at, it)| self.tpm.write(at, it));
        self.tpm.write(START, &1u32.to_le_bytes());
    }

    fn response(&self) -> Vec<u8> {
        eventually("the command ends", || self.register(START) == 0);
        let mut response = vec![0; BUFFER_BYTES];
        self.tpm.read(BUFFER, &mut response);
        response.truncate(size_in(&response).unwrap());
        response
    }

    #[track_caller]
    fn succeed(&self, hex: &str) -> Vec<u8> {
        self.send(&command(hex));
        let response = self.response();
        assert_eq!(code(&response), 0, "{hex}");
        response
    }

    fn assert_extended_once(&self) {
        assert!(self.succeed(READ_PCR_16).ends_with(&bytes(EXTENDED_ONCE)));
    }

    fn assert_index_is_kept(&self) {
        assert_eq!(&self.succeed(READ_INDEX)[16..20], b"kept");
    }

    fn assert_failed(&self) {
        assert_eq!((code(&self.response()), self.register(STATUS) & 1), (TPM_RC_FAILURE, 1));
    }
}

#[test]
fn the_registers_follow_a_drivers_handshake() {
    let (driver, _swtpm) = Driver::faked(LONG);
    let state = || [LOCALITY_STATE, LOCALITY_STATUS, STATUS].map(|at| driver.register(at));
    assert_eq!((driver.register(INTERFACE_ID), state()), (0x2_5811, [0x81, 0, 2]));
    driver.tpm.write(LOCALITY_CONTROL, &[1]);
    driver.tpm.write(REQUEST, &[1, 0, 0, 0]);
    assert_eq!((driver.register(REQUEST), state()), (0, [0x83, 1, 0]));
    driver.tpm.write(REQUEST, &[2, 0, 0, 0]);
    driver.tpm.write(LOCALITY_CONTROL, &[2, 0, 0, 0]);
    assert_eq!(state(), [0x81, 0, 2]);

    driver.tpm.write(COMMAND_ADDRESS, &[1; 4]);
    let buffers = [COMMAND_ADDRESS, COMMAND_SIZE, RESPONSE_ADDRESS, RESPONSE_SIZE];
    assert_eq!(buffers.map(|at| driver.register(at)), [0xfed4_0080, 3968, 0xfed4_0080, 3968]);
}

#[test]
fn a_malformed_command_never_reaches_swtpm() {
    let (driver, _silent) = Driver::faked(LONG);
    for (header, expected) in [
        ("8001 00000009", TPM_RC_COMMAND_SIZE),
        ("8002 00000f81", TPM_RC_COMMAND_SIZE),
        ("0000 0008 04 0000000c", TPM_RC_BAD_TAG),
    ] {
        driver.send(&bytes(header));
        assert_eq!((code(&driver.response()), driver.register(STATUS) & 1), (expected, 0));
    }
}

#[test]
fn a_cold_boot_keeps_every_acknowledged_change_and_resets_the_pcrs() {
    let disk = Disk::blank();
    let first = Driver::booted(&disk);
    for hex in [DEFINE_INDEX, WRITE_INDEX] {
        first.succeed(hex);
    }
    let (after_power_loss, writes) = (Disk::holding(disk.durable()), disk.0.lock().writes);
    first.succeed(EXTEND_PCR_16);
    assert_eq!(disk.0.lock().writes, writes, "only permanent state is written");

    let second = Driver::booted(&after_power_loss);
    second.assert_index_is_kept();
    assert!(second.succeed(READ_PCR_16).ends_with(&[0; 32]));
}

#[test]
fn a_restore_keeps_sessions_and_runs_a_command_in_flight_once() {
    let disk = Disk::blank();
    let source = Driver::booted(&disk);
    source.succeed(START_SESSION);
    source.gate.hold(Hold::Save);
    source.send(&command(EXTEND_PCR_16));
    source.tpm.write(BUFFER + 6, &[0xff; 4]);

    let destination = Driver::restored(&disk, &source.tpm.save());
    assert_eq!(code(&destination.response()), 0);
    destination.succeed(READ_SESSION_DIGEST);
    Driver::restored(&disk, &destination.tpm.save()).assert_extended_once();
}

#[test]
fn a_command_waits_until_the_standby_has_it() {
    let disk = Disk::blank();
    let source = Driver::booted(&disk);
    let (barrier, before) = (&source.gate.barrier, disk.durable());
    barrier.cut();
    barrier.acknowledge();
    source.send(&command(DEFINE_INDEX));
    // This returns when the TPM has asked for a sync.
    barrier.wait_wanted(LONG);
    barrier.cut();
    assert!(source.tpm.save().crb.is_started && disk.durable() == before);
    barrier.acknowledge();
    assert!(code(&source.response()) == 0 && disk.durable() != before);
}

#[test]
fn a_response_waits_until_the_disk_has_the_change() {
    let disk = Disk::blank();
    let source = Driver::booted(&disk);
    source.succeed(DEFINE_INDEX);
    disk.fail_after(1, ErrorKind::WouldBlock);
    source.send(&command(WRITE_INDEX));
    eventually("the disk fails", || disk.working().is_err());
    source.gate.hold(Hold::Save);
    assert_eq!(source.register(START), 1);

    let copy = Disk::holding(disk.durable());
    assert_eq!(code(&Driver::restored(&copy, &source.tpm.save()).response()), 0);
    Driver::booted(&copy).assert_index_is_kept();

    disk.0.lock().fails_at = None;
    source.gate.release(Hold::Save);
    assert_eq!(code(&source.response()), 0);
    let durable = disk.durable();
    assert!(durable[..SECOND_COPY] == durable[SECOND_COPY..]);
}

#[test]
fn a_disk_that_is_not_yet_readable_is_loaded_for_the_first_command() {
    let disk = Disk::holding(golden_disk());
    disk.fail_after(0, ErrorKind::WouldBlock);
    disk.0.lock().writes = 1;
    let driver = Driver::real(&disk);
    driver.tpm.power_on().unwrap();
    disk.0.lock().fails_at = None;
    driver.gate.release(Hold::NotStarted);
    driver.succeed(STARTUP);
    driver.assert_index_is_kept();
}

#[test]
fn crashes_during_writes_leave_the_old_state_or_the_new() {
    let state = |number: u8| vec![number; 5000];
    for crashes in 0..16 {
        let (mut disk, mut known) = (Disk::blank(), None);
        for number in 0..4 {
            disk.fail_after(crashes >> number & 1, ErrorKind::Other);
            Store::new(disk.clone()).save(&state(number + 1)).unwrap_err();
            disk = Disk::holding(disk.durable());
            let found = Store::new(disk.clone()).load().unwrap();
            assert!(found == known || found == Some(state(number + 1)), "{crashes}, {number}");
            known = found;
        }
    }
}

fn golden_disk() -> Vec<u8> {
    let mut copy = include_bytes!("../../../tests/golden/devices/tpm-nvram.v1").to_vec();
    copy.resize(SECOND_COPY, 0);
    copy.repeat(2)
}

#[test]
fn one_damaged_copy_is_repaired_and_two_are_refused() {
    for at in [3, 40, SECOND_COPY + 20, SECOND_COPY + 900] {
        let mut damaged = golden_disk();
        damaged[at] ^= 1;
        let disk = Disk::holding(damaged.clone());
        Driver::booted(&disk).assert_index_is_kept();
        assert!(disk.durable()[..SECOND_COPY] == disk.durable()[SECOND_COPY..]);

        damaged[at ^ SECOND_COPY] ^= 1;
        let disk = Disk::holding(damaged);
        let error = Driver::real(&disk).tpm.power_on().unwrap_err().to_string();
        assert!(error.contains("/nvram is damaged; restore"), "{error}");
        assert_eq!(disk.0.lock().writes, 0);
    }
}

#[test]
fn a_state_that_swtpm_refuses_never_becomes_a_new_tpm() {
    let disk = Disk::blank();
    Store::new(disk.clone()).save(b"of a later version").unwrap();
    let driver = Driver::real(&disk);
    let error = driver.tpm.power_on().unwrap_err().to_string();
    assert!(error.contains("refused to load") && error.contains("upgrade"), "{error}");
    for permanent in [vec![], vec![7; 100]] {
        let blobs = Some(BlobsV1 { permanent, volatile: vec![7; 100] });
        driver.tpm.restore(&TpmV1 { crb: Crb::default().save(), blobs }).unwrap_err();
    }
}

#[test]
fn the_golden_state_restores() {
    let golden = include_bytes!("../../../tests/golden/devices/tpm.v1");
    let mut section = encode(None, &Driver::faked(LONG).0.tpm.save()).unwrap();
    section.bytes = golden.to_vec();
    let driver = Driver::restored(&Disk::blank(), &decode(&section).unwrap());
    assert_eq!((code(&driver.response()), driver.register(LOCALITY_STATUS)), (0, 1));
    driver.assert_extended_once();
    driver.assert_index_is_kept();
}

#[test]
fn a_save_and_the_registers_do_not_wait_for_swtpm() {
    let (driver, [_control, mut data]) = Driver::faked(LONG);
    driver.send(&command(STARTUP));
    data.read_exact(&mut [0; 12]).unwrap();
    driver.gate.hold(Hold::Lease);
    assert!(driver.gate.is_still() && driver.tpm.save().crb.is_started);
    assert_eq!(driver.register(START), 1);
    drop(data);
    driver.assert_failed();
}

#[test]
fn a_silent_or_misbehaving_swtpm_fails_the_device() {
    const SUCCESS: &str = "8001 0000000a 00000000";
    for (on_data, on_control) in [
        ("", ""),
        ("8001 ffffffff 00000000", ""),
        (SUCCESS, "00000009"),
        (SUCCESS, "00000000 00000000 ffffffff ffffffff"),
    ] {
        let (driver, [mut control, mut data]) = Driver::faked(Duration::from_millis(20));
        data.write_all(&bytes(on_data)).unwrap();
        control.write_all(&bytes(on_control)).unwrap();
        for _ in 0..2 {
            driver.send(&command(STARTUP));
            driver.assert_failed();
        }
        assert!(driver.tpm.save().crb.has_failed);
    }
}
