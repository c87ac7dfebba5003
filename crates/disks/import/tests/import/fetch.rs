//! Downloads, checksums and compression.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use bellwether_import::{Checksum, Companions, Error, Location, fetch};

use crate::{Bench, assert_refused};

#[test]
fn every_compression_is_unpacked_with_all_its_streams() {
    let bench = Bench::new();
    for program in ["gzip -1", "xz -0", "zstd", "pzstd"] {
        bench.sh(&format!(
            "(head -c 1000 disk.raw | {program}; tail -c +1001 disk.raw | {program}) > x"
        ));
        assert!(bench.import("x", &[]).unwrap() == bench.disk, "{program}");
        let mut damaged = std::fs::read(bench.path("x")).unwrap();
        *damaged.last_mut().unwrap() ^= 1;
        for bytes in [&damaged[..], &damaged[..damaged.len() / 2], &damaged[..damaged.len() - 2]] {
            std::fs::write(bench.path("x"), bytes).unwrap();
            assert_refused(bench.import("x", &[]), "unpacking x");
        }
    }
    bench.sh("qemu-img convert -f raw -O qcow2 disk.raw y; gzip y; printf 'BZh91AY&SY' > z");
    assert!(bench.import("y.gz", &[]).unwrap() == bench.disk);
    assert_refused(bench.import("z", &[]), "bzip2 -d");
}

#[test]
fn the_checksum_is_verified_before_decompression() {
    let bench = Bench::new();
    bench.sh("gzip -1 < disk.raw > x");
    let sum = |command: &str| bench.sh(command).split(' ').next().unwrap().to_owned();
    let verify = |text: String| {
        fetch(&bench.job, &Location::File(bench.path("x")), Some(&text.parse().unwrap()))
    };
    verify(format!("sha256:{}", sum("sha256sum x"))).unwrap();
    verify(format!("SHA512:{}", sum("sha512sum x").to_uppercase())).unwrap();
    verify(sum("sha512sum x")).unwrap();
    assert_refused(verify(sum("sha256sum disk.raw")), &format!("is sha256:{}", sum("sha256sum x")));
    for bad in [sum("sha1sum x"), format!("sha512:{}", sum("sha256sum x")), "g".repeat(64)] {
        assert!(bad.parse::<Checksum>().is_err(), "{bad}");
    }
}

/// Downloads from a loopback server that gives these answers, one for each connection.
fn download(bench: &Bench, answers: Vec<Vec<u8>>) -> Result<Vec<u8>, Error> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/images/disk", listener.local_addr().unwrap());
    let server = std::thread::spawn(move || {
        for answer in answers {
            let (mut connection, _) = listener.accept().unwrap();
            assert!(BufReader::new(&connection).lines().any(|line| line.unwrap().is_empty()));
            connection.write_all(&answer).unwrap();
        }
    });
    let image = fetch(&bench.job, &Location::parse(url.into()).unwrap(), None)?;
    server.join().unwrap();
    Ok(bench.contents(&image.to_raw(&bench.job, None, &Companions::default())?))
}

#[test]
fn a_download_follows_redirects_and_must_be_complete() {
    let bench = Bench::new();
    let answer =
        |head: &str, body: &[u8]| [format!("HTTP/1.1 {head}\r\n\r\n").as_bytes(), body].concat();
    let moved = answer("302 Found\r\nLocation: mirror\r\nContent-Length: 0", b"");
    let ok = format!("200 OK\r\nContent-Length: {}", bench.disk.len());
    assert!(download(&bench, vec![moved.clone(), answer(&ok, &bench.disk)]).unwrap() == bench.disk);
    let chunk = [b"200\r\n", &bench.disk[..512], b"\r\n"].concat();
    for (answers, refusal) in [
        (vec![answer(&ok, &bench.disk[..4096])], "incomplete"),
        (vec![answer("200 OK\r\nTransfer-Encoding: chunked", &chunk)], "incomplete"),
        (vec![answer("404 Not Found\r\nContent-Length: 0", b"")], "404 Not Found"),
        (vec![moved; 11], "more than 10 times"),
    ] {
        assert_refused(download(&bench, answers), refusal);
    }
}

#[test]
fn a_download_into_a_temporary_file_continues_after_a_broken_connection() {
    let bench = Bench::new();
    let (bytes, stored) = (bench.disk.len(), 1 << 20);
    let answer = |head: &str, length: usize, body: &[u8]| {
        let head = format!("HTTP/1.1 {head}\r\nETag: \"a\"\r\nContent-Length: {length}\r\n\r\n");
        [head.as_bytes(), body].concat()
    };
    let broken = answer("200 OK", bytes, &bench.disk[..stored + 1]);
    let range =
        format!("206 Partial Content\r\nContent-Range: bytes {stored}-{}/{bytes}", bytes - 1);
    let rest = answer(&range, bytes - stored, &bench.disk[stored..]);
    assert!(download(&bench, vec![broken.clone(), rest]).unwrap() == bench.disk);
    // If the server sends the whole file instead, nothing of the first attempt remains.
    let changed = [&vec![0; stored][..], &bench.disk[stored..]].concat();
    assert!(download(&bench, vec![broken, answer("200 OK", bytes, &changed)]).unwrap() == changed);
}

#[test]
fn a_download_without_a_length_must_show_that_it_is_complete() {
    let bench = Bench::new();
    let unsized_download =
        |body: &[u8]| download(&bench, vec![[b"HTTP/1.0 200 OK\r\n\r\n", body].concat()]);
    bench.sh("qemu-img convert -f raw -O qcow2 disk.raw x");
    for file in [std::fs::read(bench.path("x")).unwrap(), bench.partitioned()] {
        assert!(unsized_download(&file).unwrap()[512..] == bench.disk[512..]);
        assert_refused(unsized_download(&file[..file.len() / 4 * 3]), "incomplete");
    }
    assert_refused(unsized_download(&bench.disk), "give its --checksum");
}

#[test]
fn a_url_is_shown_without_its_secrets() {
    let url = Location::parse("https://me:secret@localhost:8/a/b.xz?token=secret".into()).unwrap();
    assert_eq!(
        (url.to_string(), url.file_name()),
        ("https://localhost:8/a/b.xz".into(), "b.xz".into())
    );
    assert!(Location::parse("ftp://localhost/a".into()).is_err());
}
