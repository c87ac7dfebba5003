//! Reads a repository's key, S3 credentials and certificates. No error quotes a file's contents.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::ops::RangeInclusive;
use std::path::Path;

use bellwether_input::{FILE_BYTES_MAX, decode, read_text};
use bellwether_proto::v1;
use bellwether_types::hex;
use bellwether_types::text::{excerpt, shell_word};
use rustix::rand::{GetRandomFlags, getrandom};
use serde_json::json;

use crate::args::RepoAccessArgs;
use crate::commands::transfer::{create_partial, publish};
use crate::commands::{Session, check_path};
use crate::exit::{Exit, Failure};
use crate::output::escape;

pub const KEEP_A_COPY: &str =
    "Keep a copy of the key outside the cluster. Without it, nobody can restore the backups.";

const KEY_BYTES: RangeInclusive<usize> = 16..=64 << 10;
const GENERATED_KEY_BYTES: usize = 32;
const KEY_ID: &str = "AWS_ACCESS_KEY_ID";
const SECRET_KEY: &str = "AWS_SECRET_ACCESS_KEY";
const SESSION_TOKEN: &str = "AWS_SESSION_TOKEN";
const DEFAULT_PROFILE: &str = "default";

pub fn generate_key(session: &Session<'_>, path: &Path) -> Result<(), Failure> {
    check_path("the key file", path)?;
    write_key(path).map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => Failure::new(
            Exit::Conflict,
            format!("`{}` already exists and is never overwritten", path.display()),
        )
        .remedy("choose another name; a repository may depend on that key"),
        _ => Failure::new(Exit::Refused, format!("cannot write `{}`: {error}", path.display())),
    })?;
    let text = || escape(&format!("key written to {}", path.display()));
    session.output.result(&json!({ "path": path }), text)?;
    session.output.warning(KEEP_A_COPY);
    Ok(())
}

/// The key is hexadecimal text, so that it can be printed or kept in a password manager.
fn write_key(path: &Path) -> io::Result<()> {
    let mut random = [0_u8; GENERATED_KEY_BYTES];
    if getrandom(&mut random[..], GetRandomFlags::empty())? != GENERATED_KEY_BYTES {
        return Err(io::Error::other("the kernel returned too few random bytes"));
    }
    let mut partial = create_partial(path)?;
    writeln!(partial, "{}", hex::encode(&random))?;
    partial.as_file().sync_all()?;
    publish(partial, path).map(drop)
}

pub fn access(
    args: &RepoAccessArgs,
) -> Result<(v1::RepositoryLocation, v1::RepositorySecrets), Failure> {
    let mut location = v1::RepositoryLocation::default();
    let key_file =
        args.key_file.as_deref().ok_or_else(|| Failure::usage("--key-file is missing"))?;
    let mut secrets = v1::RepositorySecrets { key: read_key(key_file)?, ..Default::default() };
    if let Some(path) = &args.path {
        check_path("--path", path)?;
        let absolute =
            std::path::absolute(path).map_err(|it| Failure::usage(format!("--path: {it}")))?;
        location.path = absolute.display().to_string();
    }
    if let Some(url) = &args.s3 {
        location.s3_url = s3_url(url)?;
        location.s3_region = args.region.clone().unwrap_or_default();
        location.s3_ca_pem =
            args.ca_file.as_deref().map(certificates).transpose()?.unwrap_or_default();
        (secrets.s3_access_key_id, secrets.s3_secret_access_key) =
            credentials(args.credentials_file.as_deref())?;
    }
    Ok((location, secrets))
}

/// The URL is shown in lists and errors, so it must not carry credentials or a signature.
fn s3_url(url: &str) -> Result<String, Failure> {
    let url = url.trim();
    if url.contains(['@', '?']) {
        return Err(Failure::usage("--s3: the URL cannot have credentials or a query")
            .remedy(format!("set {KEY_ID} and {SECRET_KEY}, or give --credentials-file")));
    }
    match url.split_once("://") {
        Some(("https" | "http" | "s3", _)) => Ok(url.to_owned()),
        _ => Err(Failure::usage(format!("--s3: `{}` is not an S3 URL", excerpt(url))).remedy(
            "write https://HOST[:PORT]/BUCKET[/PREFIX], or s3://BUCKET[/PREFIX] for Amazon S3",
        )),
    }
}

pub fn read_key(path: &Path) -> Result<Vec<u8>, Failure> {
    let bad = |reason: String| Failure::usage(format!("key file `{}`: {reason}", path.display()));
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    read.map_err(|error| match error.kind() {
        ErrorKind::NotFound => bad("it does not exist".into()).remedy(format!(
            "give the repository's key; for a new repository, create one with `bell backup key generate {}`",
            shell_word(path)
        )),
        _ => bad(error.to_string()),
    })?;
    let is_whole = bytes.len() as u64 <= FILE_BYTES_MAX;
    let key = as_text(&bytes).map_or(bytes, String::into_bytes);
    match key.len() {
        length if is_whole && KEY_BYTES.contains(&length) => Ok(key),
        length if is_whole && length < *KEY_BYTES.start() => Err(bad(format!(
            "the key has {length} bytes, and needs at least {}",
            KEY_BYTES.start()
        ))
        .remedy("for a new repository, create one with `bell backup key generate FILE`")),
        _ => Err(bad("it is larger than 64 KiB; check that it is the right file".into())),
    }
}

/// Normalizes a text key by removing what editors change: the encoding, line endings, and white space around lines.
///
/// Repositories depend on the result, so it must stay the same in every release.
fn as_text(bytes: &[u8]) -> Option<String> {
    let text = decode(bytes).ok()?;
    // Without a byte order mark, UTF-16 is only a guess, and random bytes can decode as UTF-16. So accept the guess
    // only if the text is mostly ASCII.
    let is_guessed =
        bytes.contains(&0) && !matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, 0, ..]);
    let is_mostly_ascii = text.chars().filter(char::is_ascii).count() * 2 > text.chars().count();
    let has_controls = text.contains(|it: char| it.is_control() && it != '\n' && it != '\t');
    if has_controls || (is_guessed && !is_mostly_ascii) {
        return None;
    }
    let lines: Vec<&str> = text.trim().lines().map(str::trim).collect();
    Some(lines.join("\n"))
}

/// Reads only the certificates from a PEM file. The cluster displays this text, and the file may also hold a private
/// key.
fn certificates(path: &Path) -> Result<String, Failure> {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";
    let bad = |reason: String| Failure::usage(format!("--ca-file `{}`: {reason}", path.display()));
    let text = read_text(path).map_err(|error| bad(error.to_string()))?;
    let bodies = text.split(BEGIN).skip(1).filter_map(|rest| Some(rest.split_once(END)?.0));
    let lines = |body: &str| body.split_whitespace().collect::<Vec<_>>().join("\n");
    let pem: String = bodies.map(|body| format!("{BEGIN}\n{}\n{END}\n", lines(body))).collect();
    if pem.is_empty() { Err(bad("it has no PEM certificate".into())) } else { Ok(pem) }
}

/// The access key's ID and secret.
pub fn credentials(file: Option<&Path>) -> Result<(String, String), Failure> {
    let variable = |name: &str| std::env::var(name).ok().map(|value| value.trim().to_owned());
    let Some(path) = file else {
        return access_key(variable).map_err(|reason| {
            Failure::usage(format!("no S3 credentials in the environment: {reason}"))
                .remedy(format!("set {KEY_ID} and {SECRET_KEY}, or give --credentials-file"))
        });
    };
    let wanted = variable("AWS_PROFILE").filter(|name| !name.is_empty());
    let text = read_text(path).map_err(|error| error.to_string());
    let settings = text.and_then(|text| profile(&text, wanted.as_deref()));
    settings.and_then(|settings| access_key(|name| settings.get(name).cloned())).map_err(|reason| {
        Failure::usage(format!("credentials file `{}`: {reason}", path.display())).remedy(
            "write the lines `[default]`, `aws_access_key_id = ID` and `aws_secret_access_key = SECRET`",
        )
    })
}

fn access_key(setting: impl Fn(&str) -> Option<String>) -> Result<(String, String), String> {
    let given = |name: &str| setting(name).filter(|value| !value.is_empty());
    if given(SESSION_TOKEN).is_some() {
        return Err(format!("{SESSION_TOKEN} is set, and temporary credentials are not supported"));
    }
    let required = |name: &str| given(name).ok_or_else(|| format!("{name} is missing"));
    Ok((required(KEY_ID)?, required(SECRET_KEY)?))
}

/// Parses an AWS credentials file, and returns the settings of the profile `wanted`. The settings' names are converted
/// to upper case. If `wanted` is `None`, the default profile is used, or else the only one.
fn profile(text: &str, wanted: Option<&str>) -> Result<BTreeMap<String, String>, String> {
    let mut profiles = BTreeMap::<&str, BTreeMap<String, String>>::new();
    let mut current = DEFAULT_PROFILE;
    for (number, line) in (1..).zip(text.lines()) {
        let comment = line
            .match_indices(['#', ';'])
            .map(|(at, _)| at)
            .find(|at| line[..*at].chars().next_back().is_none_or(char::is_whitespace));
        let line = line[..comment.unwrap_or(line.len())].trim();
        if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            current = name.trim().trim_start_matches("profile ").trim();
        } else if let Some((name, value)) = line.split_once(['=', ':']) {
            let name = name.trim_start_matches("export ").trim().to_ascii_uppercase();
            let value = value.trim().trim_matches(['"', '\'']).to_owned();
            let is_credential = [KEY_ID, SECRET_KEY].contains(&name.as_str());
            let earlier = profiles.entry(current).or_default().insert(name, value.clone());
            if is_credential && earlier.is_some_and(|earlier| earlier != value) {
                return Err(format!("line {number} contradicts an earlier line"));
            }
        } else if !line.is_empty() {
            return Err(format!("line {number} is neither `[PROFILE]` nor `NAME = VALUE`"));
        }
    }
    match wanted {
        Some(name) => profiles.remove(name).ok_or_else(|| {
            format!("it has no profile `{}`, which AWS_PROFILE names", excerpt(name))
        }),
        None if profiles.len() <= 1 => Ok(profiles.into_values().next().unwrap_or_default()),
        None => profiles.remove(DEFAULT_PROFILE).ok_or_else(|| {
            "it has several profiles and no default; select one with AWS_PROFILE".into()
        }),
    }
}
