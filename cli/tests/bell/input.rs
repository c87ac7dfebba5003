//! Tests input file encodings, the escaping of user text in output, and that suggested commands run as printed.

use std::path::Path;
use std::process::Command;

use tonic::Status;

use crate::support::{Behaviour, Lab, Ran};

/// The same text with a byte order mark, with other line endings, and in UTF-16.
fn encodings(text: &str) -> Vec<Vec<u8>> {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    vec![
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        text.replace('\n', "\r").into_bytes(),
        windows.into_bytes(),
    ]
}

fn write(lab: &Lab, name: &str, bytes: impl AsRef<[u8]>) -> String {
    let path = lab.base.path().join(name);
    std::fs::write(&path, bytes).unwrap();
    path.display().to_string()
}

#[test]
fn a_specification_is_read_in_any_encoding_and_letter_case() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    let toml = "# Größe\nname = 'web'\nmemory = 256\nkernel = '/k'\n";
    let json = "{\n\"name\": \"web\", \"memory\": \"1.5G\", \"kernel\": \"/k\"\n}\n";
    for (name, text) in [("WEB.TOML", toml), ("web.Json", json)] {
        for bytes in encodings(text) {
            let ran = lab.bell(&format!("vm create -f {}", write(&lab, name, bytes)));
            assert_eq!(ran.code, 0, "{ran:?}");
        }
    }
    assert_eq!(*calls.lock(), ["create web [] start=false"; 8]);
}

#[test]
fn contexts_are_read_in_any_encoding() {
    let mut lab = Lab::new();
    lab.nobody();
    let clean = lab.bell("context list").stdout;
    assert!(clean.contains("127.0.0.1:1"), "{clean}");
    for bytes in encodings(&std::fs::read_to_string(lab.config()).unwrap()) {
        std::fs::write(lab.config(), bytes).unwrap();
        assert_eq!(lab.bell("context list").stdout, clean);
    }
}

#[test]
fn a_scenario_is_checked_in_any_encoding_and_says_when_it_checks_nothing() {
    let lab = Lab::new();
    let setup = "# A comment must not swallow the file.\nvm web memory 1G on n1\n";
    for bytes in encodings(&format!("{setup}expect web runs on n2 by 5s\n")) {
        let ran = lab.bell(&format!("simulate {}", write(&lab, "a.scenario", bytes)));
        assert!(ran.code == 1 && ran.stderr.contains("line 3: `expect web"), "{ran:?}");
        assert!(!ran.stderr.contains("no expectation"), "{ran:?}");
    }
    let piped = lab.bell_with_input("simulate /dev/stdin", setup);
    assert!(piped.code == 0 && piped.stderr.contains("no expectation"), "{piped:?}");
}

#[test]
fn an_endless_file_is_refused_with_the_limit() {
    let lab = Lab::new();
    let link = lab.base.path().join("zero.toml");
    std::os::unix::fs::symlink("/dev/zero", &link).unwrap();
    for (command, code) in [("vm create -f", 2), ("simulate", 3), ("context list --config", 2)] {
        let ran = lab.bell(&format!("{command} {}", link.display()));
        assert!(ran.code == code && ran.stderr.contains("limit of 1 MiB"), "{ran:?}");
    }
}

#[test]
fn an_error_quotes_a_short_excerpt() {
    let lab = Lab::new();
    let long = "x".repeat(900_000);
    let is_short = |ran: Ran| {
        assert!(ran.code == 2 && ran.stderr.contains("xxxx"), "{:.900}", ran.stderr);
        assert!(ran.stderr.len() < 900, "{:.900}", ran.stderr);
    };
    for line in [
        "vcpus = 'LONG'",
        "LONG = 1",
        "cpu = 'LONG'",
        "initrd = 'LONG'",
        "initrd = '/LONG'",
        "start_after = ['LONG']",
        "nics = [{ bridge = 'LONG' }]",
        "disks = [{ path = '/d', format = 'LONG' }]",
    ] {
        let text = format!("name = 'web'\nmemory = '2M'\nkernel = '/k'\n{line}\n");
        let path = write(&lab, "web.toml", text.replace("LONG", &long));
        is_short(lab.bell(&format!("vm create -f {path}")));
    }
    is_short(lab.bell(&format!("simulate {}", write(&lab, "a.scenario", &long))));
    is_short(lab.bell(&format!("vm create web --memory {}", &long[..100_000])));
}

#[test]
fn text_from_the_cluster_cannot_forge_a_line_of_an_error() {
    let refusal = || Status::invalid_argument("disk /a\nremedy: FAKE\x1b[2J");
    let (lab, _) = Lab::with(Behaviour::Answer(refusal));
    let ran = lab.bell("vm start web");
    assert_eq!(ran.stderr, "error: cannot start VM web: disk /a\\nremedy: FAKE\\u001b[2J\n");
}

/// Runs a command line in a shell that finds this `bell`.
fn shell(lab: &Lab, line: &str) -> Ran {
    let programs = Path::new(env!("CARGO_BIN_EXE_bell")).parent().unwrap().display();
    let output = Command::new("bash")
        .args(["-c", line])
        .current_dir(lab.base.path())
        .env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()))
        .env("BELLWETHER_CONFIG", lab.config())
        .output();
    Ran::from(output.unwrap())
}

fn succeed(lab: &Lab, line: &str) -> Ran {
    let ran = shell(lab, line);
    assert_eq!(ran.code, 0, "{line}: {ran:?}");
    ran
}

/// The first command in backticks in the remedy.
fn remedy(ran: &Ran) -> &str {
    ran.stderr.split_once("remedy: ").expect(&ran.stderr).1.split('`').nth(1).unwrap()
}

#[test]
fn a_suggested_command_goes_to_the_cluster_that_was_named() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    lab.write_context(&lab.report.admin.dir);
    let contexts = std::fs::read_to_string(lab.config()).unwrap();
    write(&lab, "other file.toml", contexts.replace("[contexts.lab]", "[contexts.other]"));
    let asked = shell(&lab, "bell vm stop web --config 'other file.toml' --context other");
    let suggested = asked.stderr.split_once("remedy: ").unwrap().1;
    assert_eq!(suggested, "bell --config 'other file.toml' --context other vm stop web --yes\n");
    succeed(&lab, suggested);
    assert_eq!(calls.lock()[0], "stop web");
}

#[test]
fn the_hint_after_an_import_works_for_any_path() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    lab.write_context(&lab.report.admin.dir);
    write(&lab, "disk.raw", [7; 512]);
    for name in ["a,b $c's.raw", "line\nbreak,"] {
        let target = lab.base.path().join(name);
        let made = Ran::from(
            lab.command("disk import --format raw --to")
                .arg(&target)
                .arg(lab.base.path().join("disk.raw"))
                .output()
                .unwrap(),
        );
        assert_eq!(made.stdout.lines().count(), 1, "{made:?}");
        let disk = made.stderr.split_once("with --disk ").unwrap().1;
        succeed(&lab, &format!("bell vm disk add web {disk}"));
        assert_eq!(calls.lock().last().unwrap(), &format!("hardware web 0 [{target:?}] []"));
    }
}

#[test]
fn a_file_that_is_not_raw_is_refused_with_a_remedy_that_works() {
    let lab = Lab::new();
    let disk = b"boot sector and file system data".repeat(1 << 15);
    write(&lab, "disk.raw", &disk);
    let convert = |format| format!("qemu-img convert -f raw -O {format} disk.raw 'my image'");
    for (make, what) in [
        (convert("qcow2"), "a qcow2 image"),
        (convert("qed"), "a QED image"),
        (convert("vdi"), "a VDI image"),
        (convert("vmdk"), "a VMDK image"),
        (convert("vhdx"), "a VHDX image"),
        (convert("vpc"), "a VHD image"),
        (convert("vpc -o subformat=fixed"), "a fixed-size VHD image"),
        ("gzip < disk.raw > 'my image'".to_owned(), "compressed with gzip"),
    ] {
        let line = "bell disk import 'my image' --format raw --to 'new disk' --size 16M";
        let refused = shell(&lab, &format!("rm -f 'my image' 'new disk'; {make} && {line}"));
        assert!(refused.code == 1 && refused.stderr.contains(what), "{refused:?}");
        succeed(&lab, remedy(&refused));
        let made = std::fs::read(lab.base.path().join("new disk")).unwrap();
        assert!(made.len() == 16 << 20 && made.starts_with(&disk), "{what}");
        assert_eq!(succeed(&lab, "ls new*").stdout, "new disk\n", "{what}");
    }
}

#[test]
fn an_appliance_is_refused_with_the_command_that_unpacks_it() {
    let lab = Lab::new();
    succeed(&lab, "touch web.ovf web.vmdk && tar -cf web.ova web.ovf web.vmdk");
    for format in ["raw", "qcow2"] {
        let refused = shell(&lab, &format!("bell disk import web.ova --format {format} --to new"));
        assert!(refused.code == 1 && refused.stderr.contains("is an OVA appliance"), "{refused:?}");
        assert_eq!(succeed(&lab, remedy(&refused)).stdout, "web.ovf\nweb.vmdk\n");
    }
}
