//! Fuzzes the TPM's three inputs: the guest's register accesses (with edits of the saved state), the NVRAM disk, and
//! swtpm's replies. No real swtpm runs.

use std::io::{self, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use bellwether_vmm::devices::saved::{decode, encode};
use bellwether_vmm::devices::tpm::TpmV1;
use bellwether_vmm::devices::tpm::crb::{self, Crb};
use bellwether_vmm::devices::tpm::store::{COPY_BYTES, Medium, Store, StoreError};
use bellwether_vmm::devices::tpm::swtpm::{self, Swtpm};
use parking_lot::Mutex;

use crate::Target;
use crate::input::{Input, Seed, put};

const REGISTERS: u64 = 0;
const DISK: u64 = 1;
const REPLIES: u64 = 2;

const ACCESS: u64 = 0;
const COMPLETE: u64 = 1;
const MIGRATE: u64 = 2;
const FAIL: u64 = 3;
const STEPS_MAX: usize = 64;
const STARTUP: [u8; 12] = [0x80, 1, 0, 0, 0, 12, 0, 0, 1, 0x44, 0, 0];
const SUCCESS: [u8; 10] = [0x80, 1, 0, 0, 0, 10, 0, 0, 0, 0];

pub struct Tpm;

impl Target for Tpm {
    fn seeds(&self) -> Vec<Vec<u8>> {
        let started = Seed::of(&[REGISTERS, ACCESS, crb::BUFFER])
            .bytes(&STARTUP)
            .numbers(&[ACCESS, crb::START])
            .bytes(&[1, 0, 0, 0]);
        let blob = [0, 0, 1, 1].map(u32::to_be_bytes).concat().into_iter().chain([7]);
        vec![
            started.numbers(&[MIGRATE, 0, COMPLETE]).bytes(&SUCCESS).0,
            Seed::of(&[DISK, 5000, 1, 40]).bytes(b"torn").0,
            Seed::of(&[REPLIES]).bytes(&SUCCESS).bytes(&blob.collect::<Vec<u8>>().repeat(2)).0,
        ]
    }

    fn run(&mut self, input: &[u8]) -> bool {
        let input = &mut Input(input);
        match input.number() % 3 {
            REGISTERS => registers(input),
            DISK => disk(input),
            _ => replies(input),
        }
    }
}

/// Fuzzes the TPM's registers. Only well-formed commands may start, and every state must survive a save and restore.
fn registers(input: &mut Input<'_>) -> bool {
    let (mut crb, mut has_started) = (Crb::default(), false);
    for _ in 0..STEPS_MAX {
        match input.step(FAIL + 1) {
            None => break,
            Some(ACCESS) => {
                let (offset, data) = (input.number() % 0x1000, input.bytes());
                let command = crb.command().map(<[u8]>::to_vec);
                crb.write(offset, data);
                crb.read(offset, &mut [0; 8]);
                assert!(command.is_none_or(|it| crb.command() == Some(it.as_slice())));
            }
            Some(COMPLETE) => crb.complete(input.bytes()),
            Some(MIGRATE) => {
                let mut section = encode(None, &TpmV1 { crb: crb.save(), blobs: None }).unwrap();
                input.edit(&mut section.bytes);
                let saved = decode::<TpmV1>(&section).ok();
                crb = saved.and_then(|it| Crb::restored(&it.crb).ok()).unwrap_or(crb);
            }
            Some(_) => crb.fail(),
        }
        assert_eq!(crb.save().is_started, crb.command().is_some(), "the guest would wait forever");
        if let Some(command) = crb.command() {
            assert!(matches!(command, [0x80, 1 | 2, ..]));
            assert_eq!(crb::size_in(command), Some(command.len()));
            has_started = true;
        }
        assert_eq!(Crb::restored(&crb.save()).unwrap(), crb);
    }
    has_started
}

#[derive(Clone)]
struct Disk(Arc<Mutex<Vec<u8>>>);

impl Medium for Disk {
    fn name(&self) -> String {
        String::new()
    }

    fn read(&self, offset: u64, data: &mut [u8]) -> io::Result<()> {
        data.copy_from_slice(&self.0.lock()[offset as usize..][..data.len()]);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.lock()[offset as usize..][..data.len()].copy_from_slice(data);
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Fuzzes the TPM's state on the NVRAM disk, which holds two copies. Damage to one copy must change nothing, and damage
/// to both must never yield a different state.
fn disk(input: &mut Input<'_>) -> bool {
    let disk = Disk(Arc::new(Mutex::new(vec![0; 2 * COPY_BYTES as usize])));
    let state = vec![7; 1 + input.below(10_000)];
    Store::new(disk.clone()).save(&state).unwrap();
    let mut is_damaged = [false; 2];
    for _ in 0..STEPS_MAX {
        let Some(copy) = input.step(2) else { break };
        let at = (copy * COPY_BYTES) as usize + input.below(12_000);
        put(&mut disk.0.lock(), at, input.bytes());
        is_damaged[copy as usize] = true;
    }
    match Store::new(disk).load() {
        Ok(Some(found)) => assert!(found == state),
        // `Ok(None)` is possible too: if the damage has zeroed the headers of both copies, the disk looks like that of
        // a new TPM.
        Ok(None) | Err(StoreError::Damaged(_) | StoreError::Version { .. }) => {
            assert_eq!(is_damaged, [true; 2]);
            return false;
        }
        Err(error) => panic!("{error}"),
    }
    true
}

/// Fuzzes swtpm's replies. A response must fit the buffer, whatever swtpm sends.
fn replies(input: &mut Input<'_>) -> bool {
    let [(data, _their_data), (control, _their_control)] = [(); 2].map(|()| {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        theirs.write_all(input.bytes()).unwrap();
        theirs.shutdown(Shutdown::Write).unwrap();
        (ours, theirs)
    });
    let swtpm = Swtpm::on(control, data, swtpm::TIMEOUT);
    let response = swtpm.execute(&STARTUP);
    response.iter().for_each(|it| assert_eq!(crb::size_in(it), Some(it.len())));
    let has_blobs = swtpm.blobs().is_ok();
    let _any_outcome = swtpm.power_on(Some(&[1]), Some(&[2]));
    response.is_ok() && has_blobs
}
