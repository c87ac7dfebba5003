//! The setup of a mover before it reads its job: it lowers its priority, and enters the jail.
//!
//! The agent derives these settings from the job and passes them as arguments, so none of them may be secret.

use std::ffi::OsString;
use std::io;

use bellwether_backup::host;
use bellwether_jail::{Cpu, Limits, Profile};
use bellwether_proto::v1::{self, mover_job::Kind};
use bellwether_proxy::{ProxySettings, ProxyUrl};

use crate::libguestfs::{self, Guestfish, V2v};

/// The nice value of jobs that no guest waits for. The kernel derives the I/O priority from it.
const BACKGROUND_NICE: i32 = 5;
/// The cgroup weights of background jobs and of other jobs. They are needed because a nice value counts only within one
/// cgroup.
const BACKGROUND_WEIGHT: u32 = 33;
const USUAL_WEIGHT: u32 = 100;
/// The mover's `oom_score_adj`. It replaces the OOM protection inherited from the agent, because a host that is short
/// of memory should kill a mover before a VM.
const OOM_SCORE: &str = "500";
/// The memory limit of a mover, including its page cache. It is enough for the largest recovery point of a replica.
const MEMORY_BYTES: u64 = 4 << 30;
/// The memory limit of a guest's conversion. Its appliance has 2.5 GiB, and its overlays are in memory.
const CONVERSION_MEMORY_BYTES: u64 = 8 << 30;
/// The thread limit of a mover. An instant restore needs the most: several for each of its concurrent reads.
const TASKS_MAX: u32 = 1024;

/// Adds this host's proxy to the job, if a proxy applies to the job's S3 server or download.
pub fn choose_proxy(job: &mut v1::MoverJob, settings: &ProxySettings) {
    let location = job.location.as_ref();
    let server = location.and_then(|it| bellwether_backup::s3_endpoint(&it.s3_url, &it.s3_region));
    let mut proxy = server.and_then(|server| settings.for_destination(&server));
    // A download can be redirected to any server, so only the mover can decide whether to use the proxy. Give it the
    // list of destinations that bypass the proxy.
    if let Some(Kind::Fetch(fetch)) = &mut job.kind {
        fetch.proxy_exceptions.clone_from(&settings.except);
        proxy = settings.url.as_ref();
    }
    if let Some(Kind::Copy(copy)) = &mut job.kind {
        copy.source.iter_mut().for_each(|source| choose_proxy(source, settings));
    }
    job.proxy_url = proxy.map_or("", ProxyUrl::secret_text).to_owned();
}

pub(crate) fn proxy_of(job: &v1::MoverJob) -> Option<ProxyUrl> {
    job.proxy_url.clone().try_into().ok()
}

fn port_of(job: &v1::MoverJob) -> Option<u16> {
    let server_port = || bellwether_backup::s3_port(&job.location.as_ref()?.s3_url);
    proxy_of(job).map(|proxy| proxy.port()).or_else(server_port)
}

/// The arguments of a mover.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Settings {
    /// Give way to other work.
    #[arg(long)]
    pub background: bool,
    /// The TCP port of the S3 server, or of its proxy. Without it, a jailed mover has no network.
    #[arg(long)]
    pub port: Option<u16>,
    /// It downloads a file or uses two ports, and may connect to any TCP port.
    #[arg(long)]
    pub downloads: bool,
    /// It runs `qemu-img`.
    #[arg(long)]
    pub converts: bool,
    /// It runs `guestfish`.
    #[arg(long)]
    pub browses: bool,
    /// It runs `guestfish` twice, to read a guest and to write to it.
    #[arg(long)]
    pub names_nics: bool,
    /// It runs `virt-v2v-in-place`.
    #[arg(long)]
    pub converts_guest: bool,
    /// The time zone of a retention.
    #[arg(long)]
    pub time_zone: Option<String>,
    /// The name of the agent's PID namespace.
    #[arg(long)]
    pub pid_namespace: Option<String>,
}

impl Settings {
    pub fn of_job(job: &v1::MoverJob) -> Self {
        let (prune, source) = match &job.kind {
            Some(Kind::Prune(prune)) => (Some(prune), None),
            Some(Kind::Copy(copy)) => (copy.selection.as_ref(), copy.source.as_deref()),
            _ => (None, None),
        };
        let time_zone = prune.map(|it| it.time_zone.clone()).filter(|it| !it.is_empty());
        let (port, source_port) = (port_of(job), source.and_then(port_of));
        let has_two_ports = port.zip(source_port).is_some_and(|(a, b)| a != b);
        let downloads = has_two_ports || matches!(job.kind, Some(Kind::Fetch(_)));
        let converts =
            matches!(job.kind, Some(Kind::Import(_) | Kind::Export(_) | Kind::SourceVm(_)));
        let is_upkeep = matches!(
            job.kind,
            Some(Kind::Backup(_) | Kind::Prune(_) | Kind::Verify(_) | Kind::Copy(_))
        );
        let guest = if let Some(Kind::Guest(guest)) = &job.kind { Some(guest) } else { None };
        Self {
            background: is_upkeep || downloads || converts,
            downloads,
            converts,
            browses: matches!(job.kind, Some(Kind::Browse(_))),
            names_nics: guest.is_some_and(|it| it.changes.is_none()),
            converts_guest: guest.is_some_and(|it| it.changes.is_some()),
            port: port.or(source_port),
            time_zone,
            pid_namespace: host::pid_namespace(),
        }
    }

    /// The command line, from the subcommand on.
    pub fn arguments(&self) -> Vec<OsString> {
        let mut arguments = vec![OsString::from(crate::process::SUBCOMMAND)];
        if self.background {
            arguments.push("--background".into());
        }
        if self.downloads {
            arguments.push("--downloads".into());
        }
        if self.converts {
            arguments.push("--converts".into());
        }
        if self.browses {
            arguments.push("--browses".into());
        }
        if self.names_nics {
            arguments.push("--names-nics".into());
        }
        if self.converts_guest {
            arguments.push("--converts-guest".into());
        }
        if let Some(port) = self.port {
            arguments.push(format!("--port={port}").into());
        }
        if let Some(name) = &self.time_zone {
            arguments.push(format!("--time-zone={name}").into());
        }
        if let Some(name) = &self.pid_namespace {
            arguments.push(format!("--pid-namespace={name}").into());
        }
        arguments
    }

    /// The limits of the job's cgroup. A repository's index grows with its data, so a job on a repository may use half
    /// of a large host's memory.
    pub fn limits(&self, job: &v1::MoverJob, host_memory_bytes: u64) -> Limits {
        let for_index = if job.location.is_some() { host_memory_bytes / 2 } else { 0 };
        let weight = if self.background { BACKGROUND_WEIGHT } else { USUAL_WEIGHT };
        let memory_bytes = if self.converts_guest { CONVERSION_MEMORY_BYTES } else { MEMORY_BYTES };
        Limits {
            memory_bytes: memory_bytes.max(for_index),
            tasks: TASKS_MAX,
            cpu: Cpu { weight, limit_percent: None },
        }
    }

    /// Applies the settings to this process. It must still be single-threaded; later threads inherit the settings.
    pub(crate) fn apply(self) -> io::Result<()> {
        let confinement = bellwether_broker::connect_from_env()?;
        // Errors are ignored, because they affect only priorities.
        let _ = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE);
        if self.background {
            let _ = rustix::process::nice(BACKGROUND_NICE);
        }
        let Some(confinement) = confinement else { return Ok(()) };
        host::preload(self.pid_namespace, self.time_zone);
        if self.browses {
            Guestfish::start_before_jail();
        }
        if self.names_nics {
            Guestfish::start_before_jail();
            Guestfish::start_before_jail();
        }
        if self.converts_guest {
            Guestfish::start_before_jail();
            V2v::start_before_jail();
        }
        if self.converts || self.names_nics || self.converts_guest {
            // The jail hides the programs, so look for them now.
            libguestfs::installed();
        }
        let profile = match (self.converts, self.downloads) {
            (true, _) => Profile::Converter,
            (false, true) => Profile::Downloader,
            (false, false) => Profile::Mover { network: self.port },
        };
        let protection = bellwether_jail::enter(&confinement, profile).map_err(io::Error::other)?;
        tracing::debug!(%protection, "the data mover has entered its jail");
        Ok(())
    }
}
