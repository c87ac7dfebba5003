//! Tests converting uploads, importing from URLs, and importing and exporting OVAs. A jailed process on a node does
//! that work.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{SOON, Site, files_below, reach};
use bellwether_cluster_tests::file_server::serve;
use bellwether_cluster_tests::rest::{Reply, Rest};
use bellwether_cluster_tests::{Options, wait_for};
use serde_json::{Value, json};

/// A cluster, and a directory for the test's files. The directory contains the raw disk `disk.raw`.
struct Bench {
    site: Site,
    rest: Rest,
    directory: PathBuf,
    disk: Vec<u8>,
}

impl Bench {
    async fn start() -> Result<Self> {
        let site = Site::without_repository(Options::patient(1)).await?;
        let rest =
            Rest::new(&site.cluster, 1)?.with_token(&site.cluster.token("script", "admin").await?);
        let directory = site.cluster.root().join("files");
        fs::create_dir(&directory)?;
        let disk = Vec::from_iter((0..2 << 20).map(|at| (at % 251 + 1) as u8));
        fs::write(directory.join("disk.raw"), &disk)?;
        site.bell(&format!("image import {}/disk.raw --name base", directory.display())).await?;
        Ok(Self { site, rest, directory, disk })
    }

    /// Runs a shell script in the directory of the test's files, and returns its output.
    fn sh(&self, script: &str) -> Result<Vec<u8>> {
        let output =
            Command::new("sh").args(["-ec", script]).current_dir(&self.directory).output()?;
        ensure!(output.status.success(), "{script}: {output:?}");
        Ok(output.stdout)
    }

    /// Runs `bell`, and checks its exit code and that its output contains `text`. An `@` in `line` stands for the
    /// directory of the test's files.
    async fn expect(&self, line: &str, code: i32, text: &str) -> Result<()> {
        let line = line.replace('@', &format!("{}/", self.directory.display()));
        let answer = self.site.spawn(&line).answer().await?;
        let is_printed = answer.out.contains(text) || answer.err.contains(text);
        ensure!(answer.code == code && is_printed, "bell {line}: {answer:?}");
        Ok(())
    }

    async fn upload(&self, query: &str, body: Vec<u8>) -> Result<Reply> {
        self.rest.send_bytes("POST", &format!("/api/v1/upload?{query}"), body).await
    }

    async fn disks(&self, vm: &str) -> Result<Vec<Vec<u8>>> {
        let vm = self.site.cluster.admin().vm(vm).await?;
        let disks = vm.spec.context("no spec")?.disks.into_iter().filter(|it| it.path != vm.seed);
        Ok(disks.map(|disk| fs::read(disk.path)).collect::<Result<_, _>>()?)
    }

    async fn names(&self, kind: &str) -> Result<Vec<String>> {
        let volumes = self.rest.get(&format!("/api/v1/volumes?kind={kind}")).await?.json;
        let volumes = volumes["volumes"].as_array().context("no volumes")?.iter();
        Ok(volumes.filter_map(|it| it["name"].as_str().map(str::to_owned)).collect())
    }

    /// Waits until the storage has no temporary file, and has files for only `count` disks and images.
    async fn holds_only(&self, count: usize) -> Result<()> {
        let below = |name: &str| files_below(&self.site.cluster.storage().join(name)).len();
        wait_for("temporary files to be gone", SOON, async || {
            let is_tidy = below("uploads") + below("exports") == 0;
            Ok((is_tidy && below("disks") + below("images") == count).then_some(()))
        })
        .await
    }
}

fn contents(volume: &Value) -> Result<Vec<u8>> {
    Ok(fs::read(volume["path"].as_str().with_context(|| format!("no volume: {volume}"))?)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_converts_uploads_and_downloads() -> Result<()> {
    let mut bench = Bench::start().await?;
    uploads_are_converted(&bench).await?;
    broken_uploads_are_refused(&bench).await?;

    let url = serve(&bench.directory)?;
    let import = |file: &str| format!("image import {url}/{file} --name fetched --on-cluster");
    bench.expect(&import("a.qcow2"), 1, "download_allow").await?;
    bench.site.cluster.node(1).add_agent_settings("download_allow = ['127.0.0.1/32']\n")?;
    wait_for("the agent to return", SOON, async || {
        let answer = bench.site.spawn(&import("missing")).answer().await?;
        Ok(answer.err.contains("404 Not Found").then_some(()))
    })
    .await?;
    bench.sh("echo '<html>Log in</html>' > page")?;
    bench.expect(&import("page"), 1, "not a disk image").await?;
    bench.expect(&import("moved"), 1, "leads to 127.0.0.2").await?;
    bench
        .expect(&format!("{} --checksum {}", import("a.qcow2"), "0".repeat(64)), 1, "checksum")
        .await?;
    let sum = String::from_utf8(bench.sh("sha256sum a.qcow2 | cut -c-64")?)?;
    let line = format!("{} --checksum {} --detach", import("a.qcow2?token=s3cr3t"), sum.trim());
    let task = bench.site.bell(&line).await?["task_id"].clone();
    let waited = bench.site.bell(&format!("task wait {task}")).await?;
    ensure!(contents(&waited["result"]["volume"])? == bench.disk);
    let audit = bench.site.cluster.bell().text(&["audit", "export"]).await?;
    ensure!(audit.contains("ImportUrl") && !format!("{waited}{audit}").contains("s3cr3t"));
    bench.holds_only(bench.names("image").await?.len()).await?;
    bench.site.cluster.finish()
}

async fn uploads_are_converted(bench: &Bench) -> Result<()> {
    for (name, options, script) in [
        ("detected", "", "qemu-img convert -O qcow2 disk.raw a.qcow2; cat a.qcow2"),
        ("named", "&format=vmdk", "qemu-img convert -O vmdk disk.raw a.vmdk; cat a.vmdk"),
        ("packed", "", "gzip -1 < a.qcow2"),
        ("packed-raw", "", "xz -0 < disk.raw"),
        ("raw", "", "cat disk.raw"),
    ] {
        let reply =
            bench.upload(&format!("kind=image&name={name}{options}"), bench.sh(script)?).await?;
        ensure!(
            reply.status == 200 && contents(&reply.json)? == bench.disk,
            "{name}: {}",
            reply.text
        );
    }
    let hold = bench.site.cluster.failpoints()?.hold("mover-importing")?;
    let begun =
        bench.upload("kind=image&name=cancelled&detach=true", bench.sh("cat a.qcow2")?).await?;
    ensure!(begun.status == 202, "{}", begun.text);
    wait_for("the conversion", SOON, async || Ok(hold.reached())).await?;
    let is_jailed = bench.site.bell("node list").await?[0]["jail"]
        .as_str()
        .is_some_and(|it| it.starts_with("on"));
    let status = fs::read_to_string(format!("/proc/{}/status", bench.site.movers()[0].pid))?;
    ensure!(
        !is_jailed || (status.contains("Seccomp:\t2") && !status.contains("Uid:\t0\t")),
        "{status}"
    );
    bench.site.bell(&format!("task cancel {}", begun.json["task"])).await?;
    Ok(())
}

async fn broken_uploads_are_refused(bench: &Bench) -> Result<()> {
    let mut cut_partition = vec![0; 4096];
    (cut_partition[450], cut_partition[460], cut_partition[510], cut_partition[511]) =
        (0x83, 1, 0x55, 0xaa);
    let backed = "qemu-img create -q -f qcow2 -F raw -b $PWD/disk.raw b.qcow2; cat b.qcow2";
    for (options, body, cause) in [
        ("", bench.sh("head -c 1500000 a.qcow2")?, "incomplete"),
        ("", cut_partition, "incomplete"),
        ("", bench.sh(backed)?, "backing file"),
        ("", bench.sh("touch a.ovf; tar -c a.ovf")?, "bell vm import"),
        ("", b"\xbe\xba\xfe\xca\0\0\0\0".repeat(64), "ESXi snapshot"),
        ("&format=vdi", bench.sh("cat a.qcow2")?, "specified as vdi"),
        ("&format=auto", b"<html>".to_vec(), "not a disk image"),
        ("&bytes=6", b"<html>".to_vec(), "not a disk image"),
        ("&format=zip", vec![1], "unknown format"),
    ] {
        let reply = bench.upload(&format!("kind=image&name=broken{options}"), body).await?;
        ensure!(reply.status == 400 && reply.text.contains(cause), "{cause}: {}", reply.text);
    }
    ensure!(
        bench.names("image").await? == ["base", "detected", "named", "packed", "packed-raw", "raw"]
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_exports_and_imports_ovas() -> Result<()> {
    let bench = Bench::start().await?;
    let site = &bench.site;
    site.bell(
        "vm create web --image base --memory 96M --vcpus 2 --no-nic --no-cloud-init --disk size=1M",
    )
    .await?;
    // A guest can write the signature of any image format to the start of its raw disk. Write qcow2's.
    let second =
        site.cluster.admin().vm("web").await?.spec.context("no spec")?.disks[1].path.clone();
    fs::write(second, b"QFI\xfb".repeat(1 << 18))?;
    let disks = bench.disks("web").await?;

    bench.expect("vm export web --to @web.ova", 0, "exported").await?;
    bench.expect("vm export web --to @web.ova", 4, "never overwritten").await?;
    bench.expect("vm export web --to @no/web.ova", 1, "no/web.ova`: the directory").await?;
    bench.expect("vm import @web.ova", 4, "already exists").await?;
    bench.expect("vm import @web.ova --name copy --network no", 3, "no network `no`").await?;
    bench.expect("vm import @web.ova --name copy", 0, "copy").await?;
    let spec = site.cluster.admin().vm("copy").await?.spec.context("no spec")?;
    ensure!((spec.vcpus, spec.memory_mib) == (2, 96) && bench.disks("copy").await? == disks);
    // The deleted VM's disks remain under their names, which must not prevent the next import.
    site.bell("vm delete copy").await?;
    bench.expect("image import @web.ova --name copy", 0, "becomes a VM").await?;
    ensure!(
        bench.disks("copy").await? == disks
            && bench.names("disk").await?.contains(&"copy-3".into())
    );

    let hold = site.cluster.failpoints()?.hold("mover-importing")?;
    let line = format!("vm import {}/web.ova --name cancelled", bench.directory.display());
    drop(reach(&hold, site.spawn(&line)).await?);
    site.bell(&format!("task cancel {}", site.bell("task list").await?[0]["id"])).await?;
    drop(hold);
    bench.holds_only(7).await?;

    a_script_exports_and_imports(&bench, &disks).await?;
    an_appliance_is_checked_before_its_upload_and_keeps_its_iso(&bench).await?;
    bench.site.cluster.finish()
}

async fn a_script_exports_and_imports(bench: &Bench, disks: &[Vec<u8>]) -> Result<()> {
    let export = bench.rest.post("/api/v1/vms/web/export", json!({})).await?;
    let name = export.json["volume"]["name"].as_str().with_context(|| export.text.clone())?;
    let ova = bench.rest.get(&format!("/api/v1/exports/{name}")).await?.bytes;
    let begun = bench.upload("kind=vm&name=scripted&vm.memory_mib=128", ova.to_vec()).await?;
    ensure!(begun.status == 202, "{}", begun.text);
    let result = bench.rest.get(&format!("{}/result", begun.headers["location"].to_str()?)).await?;
    let vm = bench.site.cluster.admin().vm("scripted").await?;
    ensure!(result.json["work"]["vm_id"] == vm.id.as_str(), "{}", result.text);
    ensure!(
        vm.spec.is_some_and(|it| it.memory_mib == 128) && bench.disks("scripted").await? == disks
    );
    let unwanted = bench.rest.post("/api/v1/vms/web/export", json!({})).await?;
    let unwanted = unwanted.json["volume"]["name"].as_str().context("no export")?;
    bench.expect("vm export --list", 0, unwanted).await?;
    bench.expect(&format!("vm export --delete {unwanted} --yes"), 0, "deleted").await?;
    // The export must still belong to its VM after another VM has taken the name.
    bench.site.bell("vm set web --name former").await?;
    bench.site.bell("vm set scripted --name web").await?;
    bench.expect(&format!("vm export web --from {name} --to @again.ova"), 3, "another VM").await?;
    bench.expect(&format!("vm export former --from {name} --to @again.ova"), 0, "exported").await?;
    ensure!(
        fs::read(bench.directory.join("again.ova"))? == ova
            && bench.names("export").await?.is_empty()
    );
    Ok(())
}

async fn an_appliance_is_checked_before_its_upload_and_keeps_its_iso(bench: &Bench) -> Result<()> {
    let item = |attributes: &str, kind: u8, field: &str, value: &str| {
        format!(
            "<Item {attributes}><ResourceType>{kind}</ResourceType><{field}>{value}</{field}></Item>"
        )
    };
    let items = [
        item("", 3, "VirtualQuantity", "1"),
        item("", 4, "VirtualQuantity", "64"),
        item("configuration='large'", 4, "VirtualQuantity", "65536"),
        item("", 17, "HostResource", "ovf:/file/d"),
        item("", 15, "HostResource", "ovf:/file/c"),
    ];
    let descriptor = format!(
        "<Envelope><References><File id='d' href='disk.raw'/><File id='c' href='c.iso'/></References>
         <DeploymentOptionSection><Configuration id='large'/><Configuration id='small'/></DeploymentOptionSection>
         <VirtualSystem id='app'><VirtualHardwareSection>{}</VirtualHardwareSection></VirtualSystem></Envelope>",
        items.concat()
    );
    let iso = [&[2; 32 << 10][..], b"\0BEA01", &[2; 2042]].concat();
    fs::write(bench.directory.join("app.ovf"), descriptor)?;
    fs::write(bench.directory.join("c.iso"), &iso)?;
    let tasks = bench.site.bell("task list --all").await?;
    bench.expect("vm import @app.ovf", 1, "--memory").await?;
    ensure!(bench.site.bell("task list --all").await? == tasks, "it was uploaded");
    bench.expect("vm import @app.ovf --memory 64M", 0, "the configuration `large`").await?;
    ensure!(bench.disks("app").await? == [bench.disk.clone(), iso.clone()]);
    ensure!(bench.site.cluster.admin().vm("app").await?.cdrom_image == "app-cd");
    let long = "a".repeat(63);
    bench
        .expect(&format!("vm import @app.ovf --name {long} --configuration small"), 0, &long)
        .await?;

    fs::write(bench.directory.join("c.iso"), &iso[..iso.len() - 1])?;
    bench.expect("vm import @app.ovf --name bad --memory 64M", 1, "c.iso").await?;
    let plain = "vm import @app.ovf --name plain --configuration small --machine virt-1";
    bench.expect(plain, 0, "The ISO is left out").await?;
    bench.holds_only(14).await
}
