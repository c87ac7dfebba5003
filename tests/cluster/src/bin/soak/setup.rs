//! Starts the two sites.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bellwether_cluster_tests::dr::{EAST, Pair, WEST};
use bellwether_cluster_tests::file_server::serve;
use bellwether_cluster_tests::torture::Rng;
use bellwether_cluster_tests::wan::Shape;
use bellwether_cluster_tests::{Options, StorageKind};

use crate::Cli;
use crate::driver::{Scope, Soak};
use crate::model::{BLOCK_BYTES, Contents, MIB, Model};
use crate::release::{Release, V0_3};

pub const STORAGES: [&str; 2] = ["default", "fast"];
/// The size of a default storage that the soak can fill.
pub const STORAGE_MIB: u64 = 8 << 10;
/// The images that both sites always have.
pub const BASE_IMAGE: &str = "base";
pub const CD_IMAGE: &str = "cd";
/// The directory whose files the nodes can import by URL.
pub const SERVED: &str = "served";

/// The offset of the first volume descriptor in an ISO 9660 file system.
const ISO_DESCRIPTOR_AT: usize = 32 << 10;

impl Soak {
    /// Starts both sites. East has three hosts. West has one, so that losing its leader means losing its whole control
    /// plane.
    pub async fn start(cli: &Cli, release: Release, has_bridge: bool) -> Result<Self> {
        let mut storage = StorageKind::Directory;
        // A soak that could create the bridge has a mount namespace too.
        if has_bridge {
            storage = StorageKind::Tmpfs { mib: STORAGE_MIB };
        }
        let options = |nodes| Options {
            storage: storage.clone(),
            wall_clocks: true,
            manage_networks: false,
            direct_replication: true,
            ..Options::patient(nodes)
        };
        let mut soak = Self {
            pair: Pair::start([options(3), options(1)], Shape::NEAR).await?,
            model: Model::default(),
            rng: Rng::new(0),
            focus: None,
            scope: Scope::BothSites,
            release,
            has_bridge,
            served_url: String::new(),
            may_kill: false,
            may_interrupt: !cli.no_interruptions,
            has_failpoints: false,
            held_fault_one_in: if cli.only.is_empty() { 2 } else { 1 },
            performed: 0,
            disrupted_site: None,
            timeout: Duration::from_secs(cli.timeout),
            history: Vec::new(),
            is_verbose: cli.verbose,
            started: Instant::now(),
        };
        soak.served_url = serve(&soak.new_directory(EAST, SERVED)?)?;
        let base = soak.random_disk();
        for site in [EAST, WEST] {
            soak.furnish(site, &base).await?;
        }
        soak.has_failpoints = release >= V0_3 && soak.probe_failpoints(EAST).await?;
        if !soak.has_failpoints {
            eprintln!("SKIPPED the faults at failpoints: they need a debug build of 0.3 or later");
        }
        soak.history.clear();
        Ok(soak)
    }

    async fn furnish(&mut self, site: usize, base: &[u8]) -> Result<()> {
        let mut cd = vec![0; MIB as usize];
        cd[ISO_DESCRIPTOR_AT..][..7].copy_from_slice(b"\x01CD001\x01");
        for (name, data) in [(BASE_IMAGE, base), (CD_IMAGE, &cd)] {
            let file = self.write_file(site, name, data)?;
            self.command(site, &format!("image import {file} --name {name}")).await?;
            self.model.sites[site].images.insert(name.into(), Contents::of(data));
        }
        let fast = self.new_directory(site, STORAGES[1])?;
        self.command(site, &format!("storage add {} --path {}", STORAGES[1], fast.display()))
            .await?;
        let cluster = &self.pair.sites[site];
        cluster.add_repository("main", &cluster.repository()).await?;
        cluster.new_recovery_key().await?;
        // Disable the quarantine of nodes, which this test's frequent kills would otherwise trigger.
        self.command(site, "cluster set --quarantine-after 0").await?;
        if self.has_bridge {
            self.command(site, "network create lan --kind bridge --bridge br0").await?;
        }
        Ok(())
    }

    /// Returns random disk contents. The first block is the guest's journal, which stays empty.
    pub fn random_disk(&mut self) -> Vec<u8> {
        let mut data = vec![0; BLOCK_BYTES];
        while data.len() < MIB as usize {
            data.extend(self.rng.draw().to_le_bytes().repeat(64));
        }
        data
    }

    /// Writes a file, and returns its path.
    pub fn write_file(&self, site: usize, name: &str, data: impl AsRef<[u8]>) -> Result<String> {
        let path = self.file(site, name);
        fs::write(&path, data).with_context(|| format!("write {}", path.display()))?;
        Ok(path.display().to_string())
    }

    /// Creates an empty directory, replacing any existing one of that name.
    pub fn new_directory(&self, site: usize, name: &str) -> Result<PathBuf> {
        let path = self.file(site, name);
        if path.exists() {
            fs::remove_dir_all(&path)?;
        }
        fs::create_dir(&path).with_context(|| format!("create {}", path.display()))?;
        Ok(path)
    }
}
