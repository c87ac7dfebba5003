//! A cluster with a backup repository, and the checks that backup tests share.

pub mod faults;
mod subject;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::task::JoinHandle;

pub use self::subject::{DISK_BYTES, JOURNAL_BYTES, Subject, same_bytes};
use crate::bell::Answer;
use crate::process::{Found, processes_of};
use crate::{Cluster, Options, wait_for};

pub const SOON: Duration = Duration::from_secs(60);
pub const KEY: &str = "k3y-0f-the-repository-under-test";

/// A backup, as `bell -o json` prints it.
#[derive(Clone, Debug)]
pub struct Backup(pub Value);

impl Backup {
    pub fn text(&self, key: &str) -> &str {
        self.0[key].as_str().unwrap_or_default()
    }

    pub fn id(&self) -> &str {
        self.text("id")
    }

    pub fn number(&self, key: &str) -> Result<u64> {
        self.0[key].as_u64().with_context(|| format!("no `{key}` in {}", self.0))
    }

    /// The backup's entry in `files` for the VM's first disk.
    pub fn disk(&self) -> Result<Self> {
        let is_disk = |file: &Self| file.text("name").starts_with("disk-");
        Self::all(&self.0["files"]).into_iter().find(is_disk).context("the backup has no disk")
    }

    pub fn expect(&self, consistency: &str, method: &str) -> Result<()> {
        let is_so =
            self.text("consistency") == consistency && self.disk()?.text("method") == method;
        ensure!(is_so, "expected `{consistency}` and `{method}`: {}", self.0);
        Ok(())
    }

    /// Extracts the backups from `bell`'s output, which is either a list or the result of a command.
    pub fn all(printed: &Value) -> Vec<Self> {
        let list = printed.as_array().or(printed["backups"].as_array());
        list.into_iter().flatten().cloned().map(Self).collect()
    }

    pub fn only(printed: &Value) -> Result<Self> {
        match &Self::all(printed)[..] {
            [backup] => Ok(backup.clone()),
            _ => bail!("expected one backup: {printed}"),
        }
    }
}

/// A `bell` command that runs in the background.
pub struct Running(JoinHandle<Result<Answer>>);

impl Running {
    pub async fn answer(mut self) -> Result<Answer> {
        (&mut self.0).await?
    }

    pub async fn json(self) -> Result<Value> {
        let answer = self.answer().await?;
        ensure!(answer.code == 0, "bell exited with {}: {}{}", answer.code, answer.out, answer.err);
        serde_json::from_str(&answer.out).with_context(|| format!("bell printed {}", answer.out))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.abort();
    }
}

pub struct Site {
    pub cluster: Cluster,
    /// The timeout of one command.
    pub timeout: Duration,
    /// Everything that `bell` has printed.
    transcript: Arc<Mutex<String>>,
}

impl Site {
    /// A cluster that has the repository `main`.
    pub async fn start(options: Options) -> Result<Self> {
        let site = Self::without_repository(options).await?;
        site.add_repository("main", &site.repository()).await?;
        Ok(site)
    }

    pub async fn without_repository(options: Options) -> Result<Self> {
        let nodes = options.nodes;
        let cluster = Cluster::start(Options { failpoints: true, ..options }).await?;
        let site = Self { cluster, timeout: 2 * SOON, transcript: Arc::default() };
        fs::write(site.key_file(), format!("{KEY}\n"))?;
        wait_for("every node to check the storage", SOON, async || {
            let storage = site.bell("storage show default").await?;
            Ok(storage["checks"].as_array().filter(|checks| checks.len() == nodes).map(drop))
        })
        .await?;
        Ok(site)
    }

    pub fn repository(&self) -> PathBuf {
        self.cluster.root().join("repository")
    }

    pub fn key_file(&self) -> PathBuf {
        self.cluster.root().join("backup.key")
    }

    /// The `bell` options that open a repository directly, without the cluster.
    pub fn access(&self, repository: &Path) -> String {
        format!("--path {} --key-file {}", repository.display(), self.key_file().display())
    }

    pub async fn add_repository(&self, name: &str, path: &Path) -> Result<Value> {
        fs::create_dir_all(path)?;
        self.bell(&format!("backup repo add {name} {}", self.access(path))).await
    }

    /// Creates a stopped VM with these disks.
    pub async fn create_with(&self, name: &str, disks: &[PathBuf]) -> Result<Value> {
        let disks = String::from_iter(
            disks.iter().map(|it| format!(" --disk path={},format=raw", it.display())),
        );
        let kernel = self.cluster.guest("any")?.kernel;
        self.bell(&format!(
            "vm create {name} --memory 64M --no-nic --kernel {}{disks}",
            kernel.display()
        ))
        .await
    }

    /// Starts a command. Its words are separated by spaces; a `~` in a word stands for a space.
    pub fn spawn(&self, line: &str) -> Running {
        let (bell, transcript) =
            (self.cluster.bell().with_timeout(self.timeout), Arc::clone(&self.transcript));
        let words: Vec<String> = line.split_whitespace().map(|it| it.replace('~', " ")).collect();
        Running(tokio::spawn(async move {
            let answer = bell.run(&Vec::from_iter(words.iter().map(String::as_str))).await?;
            let mut transcript = transcript.lock();
            transcript.extend([answer.out.as_str(), answer.err.as_str()]);
            Ok(answer)
        }))
    }

    pub fn spawn_json(&self, line: &str) -> Running {
        self.spawn(&format!("-o json {line}"))
    }

    pub async fn bell(&self, line: &str) -> Result<Value> {
        self.spawn_json(line).json().await.with_context(|| format!("bell {line}"))
    }

    /// Runs a command that must fail with a message that contains `cause`.
    pub async fn refused(&self, line: &str, cause: &str) -> Result<Answer> {
        let answer = self.spawn(line).answer().await?;
        let output = format!("{}{}", answer.out, answer.err).to_lowercase();
        ensure!(answer.code != 0 && output.contains(cause), "bell {line}: {answer:?}");
        Ok(answer)
    }

    pub async fn back_up(&self, arguments: &str) -> Result<Backup> {
        Backup::only(&self.bell(&format!("backup create {arguments}")).await?)
    }

    /// Runs `bell backup list`, and returns the backups, oldest first.
    pub async fn list(&self, arguments: &str) -> Result<Vec<Backup>> {
        Ok(Backup::all(&self.bell(&format!("backup list {arguments}")).await?))
    }

    /// Returns the contents of a backup's first disk. Reads them directly from the repository `main`, without the
    /// cluster.
    pub async fn export(&self, backup: &Backup) -> Result<Vec<u8>> {
        self.export_from(backup, &self.access(&self.repository())).await
    }

    pub async fn export_from(&self, backup: &Backup, source: &str) -> Result<Vec<u8>> {
        let (vm, id) = (backup.text("vm"), backup.id());
        let to = self.cluster.root().join(format!("export-{id}"));
        self.bell(&format!("backup export {vm} --id {id} --to {} {source}", to.display())).await?;
        let disk = fs::read(to.join(format!("{}.raw", backup.disk()?.text("name"))))?;
        ensure!(to.join("vm.json").is_file(), "the export has no specification");
        fs::remove_dir_all(&to)?;
        Ok(disk)
    }

    /// Backs up a running VM, and compares the backup with what its disk held while the guest was frozen.
    pub async fn back_up_exactly(&self, subject: &Subject) -> Result<Backup> {
        let frozen = self.cluster.failpoints()?.hold("mover-frozen")?;
        let (mark, name) = (subject.watch.mark(), &subject.name);
        let running = self.spawn_json(&format!("backup create {name} --require-freeze"));
        let running = reach(&frozen, running).await?;
        let expected = subject.read()?;
        frozen.release();
        let backup = Backup::only(&running.json().await?)?;
        subject.thaws(mark).await?;
        same_bytes(&self.export(&backup).await?, &expected)?;
        Ok(backup)
    }

    /// A VM's row of `bell backup status`.
    pub async fn status(&self, vm: &str) -> Result<Value> {
        let status = self.bell("backup status").await?;
        let mut rows = status["vms"].as_array().into_iter().flatten();
        rows.find(|row| row["vm"] == vm).cloned().with_context(|| format!("no {vm} in {status}"))
    }

    /// Waits until no backup or restore of a VM is under way.
    pub async fn idle(&self, vm: &str) -> Result<()> {
        wait_for(&format!("the work on {vm} to end"), SOON, async || {
            let status = self.status(vm).await?;
            ensure!(status["running"].is_null(), "{status}");
            Ok(Some(()))
        })
        .await
    }

    /// Waits for an event that has all of these words.
    pub async fn event(&self, words: &[&str]) -> Result<()> {
        wait_for(&format!("an event with {words:?}"), SOON, async || {
            let events = self.spawn("event list").answer().await?.out;
            let is_it = |line: &str| words.iter().all(|word| line.contains(word));
            ensure!(events.lines().any(is_it), "{events}");
            Ok(Some(()))
        })
        .await
    }

    pub fn movers(&self) -> Vec<Found> {
        movers_of(self.cluster.root())
    }

    /// Fails if the repository's key appears in any output, event or log.
    pub async fn keeps_the_key_secret(&self) -> Result<()> {
        for line in ["event list", "backup repo list", "backup policy list", "backup status"] {
            self.spawn(line).answer().await?;
            self.spawn_json(line).answer().await?;
        }
        let transcript = self.transcript.lock().clone();
        ensure!(!shows_key(transcript.as_bytes()), "bell printed the key");
        let mut files = files_below(self.cluster.root());
        files.retain(|path| path.extension().is_some_and(|it| it == "log"));
        files.iter().try_for_each(|file| lacks_key(file))
    }

    /// Fails if the repository's key is in the arguments or the environment of a process of the cluster.
    pub fn processes_keep_the_key_secret(&self) -> Result<()> {
        processes_of(self.cluster.root()).iter().try_for_each(|process| {
            let directory = Path::new("/proc").join(process.pid.to_string());
            lacks_key(&directory.join("cmdline")).and(lacks_key(&directory.join("environ")))
        })
    }

    pub async fn finish(self) -> Result<()> {
        self.keeps_the_key_secret().await?;
        self.cluster.finish()
    }
}

/// Waits until a process is held at a failpoint. Fails at once if the command ends first.
pub async fn reach(hold: &crate::failpoints::Hold, mut running: Running) -> Result<Running> {
    tokio::select! {
        reached = hold.wait_reached(SOON) => reached?,
        answer = &mut running.0 => bail!("the command ended early: {answer:?}"),
    };
    Ok(running)
}

/// The data mover processes of the cluster whose directory is `root`.
pub fn movers_of(root: &Path) -> Vec<Found> {
    let is_mover = |found: &Found| found.arguments.get(1).is_some_and(|it| it == "mover");
    processes_of(root).into_iter().filter(is_mover).collect()
}

fn lacks_key(file: &Path) -> Result<()> {
    ensure!(!shows_key(&fs::read(file).unwrap_or_default()), "{} has the key", file.display());
    Ok(())
}

/// Whether the key appears as text, as the `Debug` form of bytes, or in hexadecimal.
fn shows_key(contents: &[u8]) -> bool {
    let listed = format!("{:?}", KEY.as_bytes());
    let hexadecimal = bellwether_types::hex::encode(KEY.as_bytes());
    let text = String::from_utf8_lossy(contents);
    [KEY, listed.trim_matches(['[', ']']), &hexadecimal].iter().any(|form| text.contains(form))
}

pub fn files_below(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}
