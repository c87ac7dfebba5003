//! The commands of the CD drive, and changes of its medium.

use std::sync::Arc;

use bellwether_vmm::devices::block::{Block, Caching, Disk, DiskController};
use tempfile::NamedTempFile;

use super::disk::{ABORTED, image};
use super::hba::*;

const READY: &[u8] = &[0];
const READ_BLOCK_20: &[u8] = &[0x28, 0, 0, 0, 0, 20, 0, 0, 1];
const OPEN: &[u8] = &[0x1b, 0, 0, 0, 2];
const CLOSE: &[u8] = &[0x1b, 0, 0, 0, 3];
const LOCK: &[u8] = &[0x1e, 0, 0, 0, 1];
const CONFIGURATION: &[u8] = &[0x46, 0, 0, 0, 0, 0, 0, 0, 255];
const CHANGED: [u8; 3] = [6, 0x28, 0];
const EMPTY: [u8; 3] = [2, 0x3a, 1];

fn file(content: &[u8]) -> NamedTempFile {
    let image = image(0);
    std::fs::write(image.path(), content).unwrap();
    image
}

fn loaded(image: &NamedTempFile) -> (Hba, Arc<Block>) {
    let hba = Hba::new();
    let cd = hba.attach(image.path(), "bus=cdrom,slot=7");
    hba.initialise();
    (hba, cd)
}

/// Executes a SCSI command. Returns its data, or the sense key with the ASC and ASCQ.
fn scsi(hba: &Hba, command: &[u8]) -> Result<Vec<u8>, [u8; 3]> {
    hba.ask(0, &packet(command)).map_err(|error| sense(hba, error))
}

fn sense(hba: &Hba, error: u8) -> [u8; 3] {
    let sense = hba.ask(0, &packet(&[0x03, 0, 0, 0, 18])).unwrap();
    assert_eq!(sense[2], error >> 4);
    [sense[2], sense[12], sense[13]]
}

/// The pending media event, and the state of tray and medium.
fn event(hba: &Hba) -> [u8; 2] {
    let data = scsi(hba, &[0x4a, 1, 0, 0, 0x10, 0, 0, 0, 8]).unwrap();
    assert_eq!(data[..4], [0, 6, 4, 0x10]);
    [data[4], data[5]]
}

#[test]
fn the_drive_describes_itself_without_a_medium() {
    let hba = Hba::new();
    hba.initialise();
    assert_eq!(hba.ask(0, &ata(IDENTIFY, 0, 0, 0)), Err(ABORTED));
    assert_eq!(hba.ask(0, &ata(0xa1, 0, 0, 0)).unwrap()[..2], [0xc0, 0x85]);
    let inquiry = scsi(&hba, &[0x12, 0, 0, 0, 96]).unwrap();
    assert_eq!((inquiry.len(), &inquiry[..2], inquiry[4]), (36, &[5, 0x80][..], 31));
    assert_eq!(scsi(&hba, &[0x12, 0, 0, 0, 5]).unwrap().len(), 5);
    let page = scsi(&hba, &[0x5a, 0, 0x2a, 0, 0, 0, 0, 0, 128]).unwrap();
    assert_eq!((page.len(), page[1], page[8], page[9], page[14]), (30, 28, 0x2a, 20, 0x29));
    assert_eq!(scsi(&hba, CONFIGURATION).unwrap()[6..8], [0, 0]);
    assert_eq!((scsi(&hba, READY), scsi(&hba, READ_BLOCK_20)), (Err(EMPTY), Err(EMPTY)));
    assert_eq!((scsi(&hba, &[0x2a]), event(&hba)), (Err([5, 0x20, 0]), [0, 0]));
}

#[test]
fn cd_reports_its_capacity_and_toc_and_returns_its_blocks() {
    // The bytes after the last whole block are not part of the disc.
    let image = file(&[iso(40, 0), vec![1; 100]].concat());
    let (hba, _cd) = loaded(&image);
    let ask = |command: &[u8]| scsi(&hba, command).unwrap();
    assert_eq!((ask(READY), event(&hba)), (vec![], [0, 2]));
    assert_eq!(ask(&[0x25]), [0, 0, 0, 39, 0, 0, 8, 0]);
    let toc = [0, 18, 1, 1, 0, 0x14, 1, 0, 0, 0, 0, 0, 0, 0x14, 0xaa, 0, 0, 0, 0, 40];
    assert_eq!(ask(&[0x43, 0, 0, 0, 0, 0, 0, 0, 99]), toc);
    assert_eq!(ask(&[0x43, 2, 0, 0, 0, 0, 0xaa, 0, 99])[8..], [0, 0, 2, 40]);
    assert_eq!(ask(&[0x43, 0, 0, 0, 0, 0, 0, 0, 12, 0x40])[..7], [0, 10, 1, 1, 0, 0x14, 1]);
    assert_eq!(ask(&[0x51, 0, 0, 0, 0, 0, 0, 0, 99])[..4], [0, 32, 0x0e, 1]);
    assert_eq!(ask(&[0x52, 1, 0, 0, 0, 1, 0, 0, 99])[24..28], [0, 0, 0, 40]);
    let features = ask(CONFIGURATION);
    assert_eq!((usize::from(features[3]) + 4, features[7]), (features.len(), 0x08));
    assert_eq!(ask(READ_BLOCK_20), [20; 2048]);
    assert_eq!(ask(&[0xa8, 0, 0, 0, 0, 38, 0, 0, 0, 2]), [[38; 2048], [39; 2048]].concat());
    assert_eq!(ask(&[0xbe, 0, 0, 0, 0, 3, 0, 0, 1, 0x10]), [3; 2048]);
    assert_eq!(ask(&[0x28, 0, 0, 0, 0, 40]), [0; 0]);
    assert_eq!(scsi(&hba, &[0x28, 0, 0, 0, 0, 39, 0, 0, 2]), Err([5, 0x21, 0]));
    assert_eq!(scsi(&hba, &[0x28, 0, 0, 0, 0, 0, 0, 0, 3]), Err([5, 0x24, 0]), "a short buffer");
}

#[test]
fn a_large_image_is_a_dvd() {
    let image = image(5 << 30);
    let (hba, _cd) = loaded(&image);
    assert_eq!(scsi(&hba, CONFIGURATION).unwrap()[7], 0x10);
    assert_eq!(scsi(&hba, &[0x25]).unwrap()[..4], [0, 0x27, 0xff, 0xff]);
    let format = scsi(&hba, &[0xad, 0, 0, 0, 0, 0, 0, 0, 0x10, 0]).unwrap();
    assert_eq!((format.len(), &format[12..16]), (2052, &[0, 0x2a, 0xff, 0xff][..]));
}

#[test]
fn the_operator_ejects_a_locked_cd_and_a_new_one_is_reported() {
    let (first, second) = (file(&iso(40, 0)), file(&iso(30, 100)));
    let (hba, cd) = loaded(&first);
    scsi(&hba, LOCK).unwrap();
    assert_eq!(scsi(&hba, OPEN), Err([5, 0x53, 2]));
    hba.ahci.detach(&cd);
    assert_eq!((event(&hba), event(&hba), scsi(&hba, READY)), ([3, 0], [0, 0], Err(EMPTY)));
    hba.attach(second.path(), "bus=cdrom");
    assert_eq!((event(&hba), scsi(&hba, READ_BLOCK_20)), ([2, 2], Err(CHANGED)));
    assert_eq!(scsi(&hba, READ_BLOCK_20), Ok(vec![120; 2048]));
}

#[test]
fn a_pending_read_gets_no_data_from_the_next_cd() {
    let (first, second) = (file(&iso(40, 0)), file(&iso(30, 100)));
    let (hba, cd) = loaded(&first);
    hba.pause();
    hba.prepare(0, 0, &packet(READ_BLOCK_20), &[(DATA, 2048)]);
    hba.set(0, CI, 1);
    hba.ahci.detach(&cd);
    hba.attach(second.path(), "bus=cdrom");
    assert_eq!(hba.get(0, IS), 0, "nothing completes while the gate is closed");
    hba.resume();
    let error = hba.wait(0).unwrap_err();
    assert_eq!((hba.bytes(DATA, 2048), sense(&hba, error)), (vec![0; 2048], CHANGED));
}

#[test]
fn after_the_guest_ejects_the_drive_is_empty_until_the_tray_closes() {
    let image = file(&iso(40, 0));
    let (hba, mut cd) = loaded(&image);
    for is_inserted_again in [false, true] {
        scsi(&hba, OPEN).unwrap();
        hba.initialise();
        assert_eq!((event(&hba), scsi(&hba, READ_BLOCK_20)), ([3, 1], Err([2, 0x3a, 2])));
        if is_inserted_again {
            hba.ahci.detach(&cd);
            cd = hba.attach(image.path(), "bus=cdrom");
        } else {
            scsi(&hba, CLOSE).unwrap();
        }
        assert_eq!((event(&hba), scsi(&hba, READY)), ([2, 2], Err(CHANGED)));
        assert_eq!(scsi(&hba, READ_BLOCK_20), Ok(vec![20; 2048]));
    }
}

#[test]
fn only_iso_9660_and_udf_images_are_cds() {
    let check = |content: &[u8]| {
        let image = file(content);
        let spec = format!("path={},format=raw,bus=cdrom", image.path().display());
        let disk = Disk::open(0, &spec.parse().unwrap(), Caching::UntilFlush);
        disk.and_then(|disk| disk.check_format()).map_err(|error| error.to_string())
    };
    let mut udf = iso(20, 0);
    udf[16 * 2048..][..6].copy_from_slice(b"\0BEA01");
    assert_eq!((check(&iso(17, 0)), check(&udf)), (Ok(()), Ok(())));
    for content in [&[][..], b"<html>", &vec![0; 1 << 20]] {
        assert!(check(content).unwrap_err().contains("is not an ISO 9660 or UDF image"));
    }
}
