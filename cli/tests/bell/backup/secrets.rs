//! Key files and S3 credentials.

use std::os::unix::fs::PermissionsExt;

use bellwether_proto::v1::AddRepositoryRequest;

use super::{expect, mock};
use crate::support::Ran;

const KEY: &str = "correct horse battery staple";
const SECRET: &str = "wJalr/K7MDENG+bPx=";

#[test]
fn a_generated_key_is_private_random_and_never_overwritten() {
    let (lab, _) = mock::serve();
    let [first, second] = ["a.key", "b.key"].map(|name| lab.base.path().join(name));
    let add = format!("backup repo add nas --path /nas --key-file {}", first.display());
    expect(&lab.bell(&add), 2, &format!("bell backup key generate {}", first.display()));
    let generate =
        |path: &std::path::Path| lab.bell(&format!("backup key generate {}", path.display()));
    expect(&generate(&first), 0, "outside the cluster");
    expect(&generate(&second), 0, "written");
    let key = std::fs::read(&first).unwrap();
    assert_ne!(key, std::fs::read(&second).unwrap());
    assert_eq!(first.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    expect(&generate(&first), 4, "never overwritten");
    assert_eq!(std::fs::read(&first).unwrap(), key);
    expect(&lab.bell(&add), 0, "repository nas created at /nas");
}

#[test]
fn an_addition_with_an_unknown_outcome_points_to_the_list_of_repositories() {
    let (lab, state) = mock::serve();
    state.lock().loses_addition = true;
    let add = format!("backup repo add nas --path /nas --key-file {}", lab.file("key", KEY));
    expect(&lab.bell(&add), 6, "check `bell backup repo list`");
}

#[test]
fn a_text_key_is_the_same_however_it_was_saved_and_a_binary_one_is_unchanged() {
    let (lab, state) = mock::serve();
    let add = |bytes: &[u8]| {
        lab.bell(&format!("backup repo add nas --path /nas --key-file {}", lab.file("key", bytes)))
    };
    let key_of = |bytes: &[u8]| {
        expect(&add(bytes), 0, "created");
        state.lock().last::<AddRepositoryRequest>().secrets.unwrap().key
    };
    for text in [KEY.to_owned(), format!("\u{feff}{KEY}\r\n"), format!("\n {KEY} \n\n")] {
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!([key_of(text.as_bytes()), key_of(&utf16)], [KEY.as_bytes(); 2], "{text:?}");
    }
    // The second key happens to be valid UTF-16.
    for binary in
        [&b"\x80\x81 binary\r\nkey bytes \n"[..], b"a\0b\0NNOOPPQQRRSS", &[0x90; 64 << 10]]
    {
        assert_eq!(key_of(binary), binary);
    }
    expect(&add(b"fifteen letters\r\n"), 2, "has 15 bytes");
    expect(&add(&[0x90; (64 << 10) + 1]), 2, "64 KiB");
}

#[test]
fn credentials_come_from_the_environment_or_a_file_and_are_never_printed() {
    let (lab, state) = mock::serve();
    let key = lab.file("key", KEY);
    let add = |options: &str, variables: &[(&str, &str)]| {
        let mut command =
            lab.command(&format!("backup repo add s3 -o json --key-file {key} {options}"));
        for name in ["ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "SESSION_TOKEN", "PROFILE"] {
            command.env_remove(format!("AWS_{name}"));
        }
        let ran = Ran::from(command.envs(variables.iter().copied()).output().unwrap());
        assert!(![SECRET, KEY].iter().any(|it| format!("{ran:?}").contains(it)), "{ran:?}");
        ran
    };
    let sent = |ran: Ran| {
        assert_eq!(ran.json()["location"]["s3_url"], "http://127.0.0.1:1/b");
        let secrets = state.lock().last::<AddRepositoryRequest>().secrets.unwrap();
        [secrets.s3_access_key_id, secrets.s3_secret_access_key]
    };
    let s3 = "--s3 http://127.0.0.1:1/b";
    let with_file =
        |text: String| format!("{s3} --credentials-file {}", lab.file("credentials", text));
    assert_eq!(
        sent(add(s3, &[("AWS_ACCESS_KEY_ID", "env"), ("AWS_SECRET_ACCESS_KEY", SECRET)])),
        ["env", SECRET]
    );
    let profile = |name: &str| {
        format!(
            "[{name}] # note\r\naws_access_key_id = {name}\r\naws_secret_access_key={SECRET}\r\n"
        )
    };
    let two = with_file(format!("\u{feff}{}{}", profile("other"), profile("default")));
    assert_eq!(sent(add(&two, &[])), ["default", SECRET]);
    assert_eq!(sent(add(&two, &[("AWS_PROFILE", "other")])), ["other", SECRET]);
    expect(&add(&with_file(profile("a") + &profile("b")), &[]), 2, "AWS_PROFILE");
    expect(
        &add(&with_file(format!("[default]\n{SECRET}\n")), &[]),
        2,
        "AWS_ACCESS_KEY_ID is missing",
    );
    expect(&add(s3, &[]), 2, "--credentials-file");
    expect(
        &add(&format!("--s3 http://id:{SECRET}@127.0.0.1:1/b"), &[]),
        2,
        "cannot have credentials",
    );
    expect(&add(&format!("{s3} --ca-file {key}"), &[]), 2, "no PEM certificate");
    expect(&add("--path nas", &[]), 2, "absolute");
}
