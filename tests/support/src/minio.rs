//! A MinIO server on loopback, with the bucket `bucket`.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::port::ReservedPort;
use crate::wait::retry_every;

pub const ACCESS_KEY: &str = "hidden-access-key";
pub const SECRET_KEY: &str = "hidden-secret-key";
/// With this header, MinIO puts a new version behind the existing ones.
const BACKDATED: (&str, &str) = ("x-minio-source-mtime", "2020-01-01T00:00:00Z");

pub struct Minio {
    pub address: SocketAddr,
    pub url: String,
    process: Child,
    _port: ReservedPort,
}

impl Minio {
    /// Starts a server that keeps its data below `home`. It uses TLS if `home` has `public.crt` and `private.key`.
    pub fn start(home: &Path) -> Result<Self> {
        // MinIO treats a directory as a bucket.
        fs::create_dir_all(home.join("data/bucket"))?;
        let port = ReservedPort::any();
        let address = port.address();
        let installed = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/minio/bin/minio");
        let mut minio =
            Command::new(if installed.exists() { &installed } else { Path::new("minio") });
        minio.args(["server", "--quiet", "--address", &address.to_string(), "--certs-dir"]);
        minio.arg(home).arg(home.join("data")).env("HOME", home).stdout(Stdio::null());
        minio.envs([("MINIO_ROOT_USER", ACCESS_KEY), ("MINIO_ROOT_PASSWORD", SECRET_KEY)]);
        minio
            .envs(["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"].map(|it| (it, "off")));
        let scheme = if home.join("public.crt").exists() { "https" } else { "http" };
        let server = Self {
            address,
            url: format!("{scheme}://{address}"),
            process: minio.spawn()?,
            _port: port,
        };
        let list = || server.ask("GET", "/bucket?versions=", &[], "").map(Some);
        retry_every(Duration::from_millis(200), "MinIO", Duration::from_secs(60), list)?;
        Ok(server)
    }

    /// See [`ask`].
    pub fn ask(
        &self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Result<String> {
        ask(&self.url, method, target, headers, body)
    }

    /// Creates the bucket `locked`, with Object Lock, and returns its URL.
    pub fn locked_bucket(&self) -> Result<String> {
        self.ask("PUT", "/locked", &[("x-amz-bucket-object-lock-enabled", "true")], "")?;
        Ok(format!("{}/locked", self.url))
    }

    /// The key and the ID of each version and delete marker in the bucket `locked`.
    pub fn versions(&self) -> Result<Vec<(String, String)>> {
        let listing = self.ask("GET", "/locked?versions=", &[], "")?;
        let values = |tag| {
            listing.split(tag).skip(1).filter_map(|it| Some(it.split_once('<')?.0.to_owned()))
        };
        Ok(values("<Key>").zip(values("<VersionId>")).collect())
    }

    /// Adds a copy of one object of the bucket `locked` as the oldest version of another.
    pub fn plant(&self, from: &str, to: &str) -> Result<()> {
        let headers = [BACKDATED, ("x-amz-copy-source", &format!("/locked/{from}"))];
        self.ask("PUT", &format!("/locked/{to}"), &headers, "").map(drop)
    }

    /// Does to the bucket `locked` what its credentials allow: removes each version that it can, and overwrites and
    /// deletes each object.
    pub fn wreck(&self) -> Result<()> {
        for (key, id) in self.versions()? {
            let (path, bypass) =
                (format!("/locked/{key}"), [("x-amz-bypass-governance-retention", "true")]);
            let _refused_if_locked =
                self.ask("DELETE", &format!("{path}?versionId={id}"), &bypass, "");
            self.ask("PUT", &path, &[], "pay")?;
            self.ask("PUT", &path, &[BACKDATED], "pay")?;
            self.ask("DELETE", &path, &[], "")?;
            // These marks would hide a backup or a pack in an ordinary repository.
            self.ask(
                "PUT",
                &path.replace("backups/", "aborted/").replace("packs/", "condemned/"),
                &[],
                "pay",
            )?;
        }
        Ok(())
    }
}

/// Sends a signed request, and returns the body of the reply. A query must be sorted, and have `=` after each name.
pub fn ask(
    url: &str,
    method: &str,
    target: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Result<String> {
    let mut curl = Command::new("curl");
    curl.args([
        "--silent",
        "--insecure",
        "--fail-with-body",
        "--noproxy",
        "*",
        "--request",
        method,
    ]);
    curl.args([
        "--aws-sigv4",
        "aws:amz:us-east-1:s3",
        "--user",
        &format!("{ACCESS_KEY}:{SECRET_KEY}"),
    ]);
    for (name, value) in headers
        .iter()
        .chain(&[("x-amz-content-sha256", "UNSIGNED-PAYLOAD"), ("content-type", "text/xml")])
    {
        curl.args(["--header", &format!("{name}: {value}")]);
    }
    let output = curl.args(["--data-raw", body]).arg(format!("{url}{target}")).output()?;
    let reply = String::from_utf8(output.stdout)?;
    ensure!(output.status.success(), "{method} {target}: {}: {reply}", output.status);
    Ok(reply)
}

impl Drop for Minio {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
