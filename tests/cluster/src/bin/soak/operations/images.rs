//! Imports an image from a file, from a URL or by REST, and deletes it.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::dr::EAST;
use bellwether_cluster_tests::rest::Rest;
use bellwether_cluster_tests::{tool, wait_for};
use tokio::process::Command;

use super::Operation;
use crate::choice::Choose;
use crate::compare::text;
use crate::driver::{Scope, Soak};
use crate::model::{Contents, Model};
use crate::release::V0_3;
use crate::setup::SERVED;

const SCOPE: Scope = Scope::Site;
const IMAGE: &str = "extra";
const QCOW2: &str = "extra.qcow2";
const ALLOW_LOOPBACK: &str = "download_allow = ['127.0.0.1/32']\n";

pub const OPERATIONS: &[Operation] = &[operation!("image import and delete", 2, import_or_delete)];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    RawFile,
    /// A qcow2 file that is uploaded by REST, and that a node converts.
    Upload,
    /// A qcow2 file that a node downloads and converts.
    Url,
}

async fn import_or_delete(soak: &mut Soak) -> Result<()> {
    let site = soak.site();
    if !soak.model.sites[site].images.contains_key(IMAGE) {
        return import(soak, site).await;
    }
    let effect = |model: &mut Model| model.sites[site].images.retain(|name, _| name != IMAGE);
    soak.step(site, format!("image delete {IMAGE} --yes")).uninterrupted().changes(effect).await
}

async fn import(soak: &mut Soak, site: usize) -> Result<()> {
    // A VM starts before an image of 32 MiB is copied.
    let data = soak.random_disk().repeat(if soak.rng.one_in(3) { 33 } else { 1 });
    let raw = soak.write_file(site, "import.raw", &data)?;
    let effect = |model: &mut Model| {
        model.sites[site].images.insert(IMAGE.into(), Contents::of(&data));
    };
    let source = soak.rng.one_of([Source::RawFile, Source::Upload, Source::Url])?;
    if source == Source::RawFile || soak.release < V0_3 || tool("qemu-img").is_err() {
        let line = format!("image import {raw} --name {IMAGE}");
        return soak.step(site, line).uninterrupted().changes(effect).await;
    }
    let qcow2 = soak.file(EAST, SERVED).join(QCOW2);
    let mut convert = Command::new(tool("qemu-img")?);
    convert.args(["convert", "-f", "raw", "-O", "qcow2"]).arg(&raw).arg(&qcow2);
    let output = convert.output().await?;
    ensure!(output.status.success(), "{output:?}");
    let refusing = nodes_that_refuse_loopback(soak, site)?;
    if source == Source::Url && (refusing.is_empty() || soak.may_kill) {
        let line = format!("image import {}/{QCOW2} --name {IMAGE} --on-cluster", soak.served_url);
        if refusing.is_empty() {
            return soak.step(site, line).changes_when_detached(effect).await;
        }
        refusing.into_iter().try_for_each(|number| allow_loopback(soak, site, number))?;
        soak.wait_whole(site).await?;
        // The import can fail until the agents are back. A detached one would not be repeated.
        return soak.step(site, line).uninterrupted().changes(effect).await;
    }
    upload(soak, site, &qcow2).await?;
    effect(&mut soak.model);
    soak.verify(site, SCOPE).await
}

fn nodes_that_refuse_loopback(soak: &Soak, site: usize) -> Result<Vec<usize>> {
    let mut numbers = Vec::new();
    for (number, node) in (1..).zip(soak.pair.cluster(site).nodes()) {
        if !node.has_agent_settings(ALLOW_LOOPBACK)? {
            numbers.push(number);
        }
    }
    Ok(numbers)
}

fn allow_loopback(soak: &mut Soak, site: usize, number: usize) -> Result<()> {
    soak.log(site, &format!("# the agent of node{number} restarts with {ALLOW_LOOPBACK}"));
    soak.cluster(site).node(number).add_agent_settings(ALLOW_LOOPBACK)
}

/// Uploads a file by REST, because `bell` would convert it before the upload.
async fn upload(soak: &mut Soak, site: usize, file: &Path) -> Result<()> {
    let created = soak.command(site, "token create soak --role admin").await?;
    let format = soak.rng.one_of(["auto", "qcow2"])?;
    let path = format!("/api/v1/upload?kind=image&name={IMAGE}&format={format}");
    soak.log(site, &format!("POST {path} < {}", file.display()));
    wait_for("the upload", soak.timeout, async || {
        let rest = Rest::new(soak.pair.cluster(site), 1)?.with_token(text(&created["token"]));
        let reply = rest.send_bytes("POST", &path, fs::read(file)?).await?;
        ensure!(reply.status == 200, "{}", reply.text);
        Ok(Some(()))
    })
    .await?;
    soak.command(site, "token revoke soak").await.map(drop)
}
