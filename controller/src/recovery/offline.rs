//! Prepares the data directory of a cluster of one, from a survivor's database or from a backup.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, anyhow, bail, ensure};
use bellwether_core::access::auth::CertificateId;
use bellwether_core::command::Change;
use bellwether_core::recovery::term_after;
use bellwether_core::{Command, Member, State, version};
use bellwether_member::{
    KnownController, MemberConfig, MemberRole, Ports, check_data_dir_free, check_place,
    open_member, restore_controller,
};
use bellwether_pki::{IdentityFiles, Role};
use bellwether_raft::{DATABASE_FILE, OfflineDatabase, SoleVoter, StoreError, create_database};
use bellwether_types::NodeId;

use super::file::Contents;
use super::shut_out;
use crate::base::caller::presented_certificate;
use crate::base::leadership::controller_node;
use crate::config::{CONFIG_FILE, ControllerConfig};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A planned recovery. Nothing has been changed yet.
pub struct Plan {
    pub data_dir: PathBuf,
    pub member: MemberConfig,
    pub state: State,
    /// When the state was last changed, in Unix milliseconds.
    pub as_of_ms: u64,
    term: u64,
    pub index: u64,
    /// The administrator certificate that the recovery does not suspend.
    pub kept_certificate: Option<CertificateId>,
    source: Source,
}

enum Source {
    Survivor(Box<OfflineDatabase>),
    Backup(Contents),
}

/// The part of `claims/recovery.json` that matters here.
#[derive(serde::Deserialize)]
struct Notice {
    term: u64,
    controllers: Vec<KnownController>,
}

impl Plan {
    pub fn of_survivor(data_dir: &Path) -> anyhow::Result<Self> {
        let (member, _) = open_member(data_dir)?;
        ensure!(
            member.role == MemberRole::Controller,
            "{} is the data directory of an agent, not of a controller",
            data_dir.display()
        );
        let limit = ControllerConfig::load(data_dir)?.max_cluster_version;
        ensure!(
            limit.is_none_or(|limit| limit.get() >= version::MAINTENANCE),
            "a recovery needs cluster version {}; remove max_cluster_version from controller.toml",
            version::MAINTENANCE
        );
        let mut database = match OfflineDatabase::open(data_dir, member.id.0) {
            Err(StoreError::InUse { .. }) => bail!(
                "the controller is running; stop it first with `systemctl stop bellwether-controller`"
            ),
            opened => opened.context("cannot read the database; try `bell cluster restore`")?,
        };
        let state = std::mem::take(&mut database.state);
        ensure!(
            state.controllers.contains_key(&member.id.0) && !shut_out::is_marked(data_dir),
            "this controller was removed from the cluster, or never received its state; recover \
             another one, or use `bell cluster restore`"
        );
        let plan = Self {
            data_dir: data_dir.to_owned(),
            as_of_ms: state.events.back().map_or(0, |event| event.at),
            term: database.term,
            index: database.last_index,
            kept_certificate: None,
            source: Source::Survivor(Box::new(database)),
            member,
            state,
        };
        let answering = plan.answering();
        ensure!(
            answering.is_empty() || 2 * (answering.len() + 1) <= plan.state.controllers.len(),
            "the quorum is not lost: {} can be reached. Start this controller instead; if they \
             must be given up, stop them first",
            answering.join(", ")
        );
        plan.with_version(limit).after_other_recoveries()
    }

    pub fn of_backup(
        data_dir: &Path,
        contents: Contents,
        name: String,
        address: IpAddr,
        ports: Ports,
    ) -> anyhow::Result<Self> {
        check_data_dir_free(data_dir)?;
        let state = bellwether_raft::unpack_state(&contents.state).context("read the backup")?;
        let cluster = state.cluster.clone().context("the backup holds no cluster")?;
        let limit = match contents.files.get(CONFIG_FILE) {
            Some(saved) => {
                bellwether_input::from_toml::<ControllerConfig>(&String::from_utf8_lossy(saved))
                    .ok()
            }
            None => ControllerConfig::load(data_dir).ok(),
        };
        let limit = limit.and_then(|config| config.max_cluster_version);
        let id = NodeId(state.restored_member_id());
        let member = MemberConfig {
            cluster_id: cluster.id,
            cluster_name: cluster.name,
            role: MemberRole::Controller,
            storage: cluster.storage,
            bootstrap: false,
            controllers: vec![KnownController { id, name: name.clone(), address, ports }],
            id,
            name,
            address,
            ports,
        };
        let plan = Self {
            data_dir: data_dir.to_owned(),
            as_of_ms: contents.created_at_ms,
            term: contents.term,
            index: contents.index,
            kept_certificate: None,
            source: Source::Backup(contents),
            member,
            state,
        };
        let answering = plan.answering();
        ensure!(
            answering.is_empty(),
            "not all controllers are lost: {} can be reached. A survivor's state is newer than a \
             backup, so run `bellwether-controller recover` there, or else stop it first",
            answering.join(", ")
        );
        check_place(&plan.member.name, address, &ports)?;
        plan.with_version(limit).after_other_recoveries()
    }

    /// Raises the cluster version, as the only controller would do after the recovery, so that the recovery itself can
    /// use it.
    fn with_version(mut self, limit: Option<NonZeroU32>) -> Self {
        let to = limit.map_or(version::LATEST, |limit| limit.get().min(version::LATEST));
        let supported_by = self.state.controllers.keys().copied().collect();
        let change = Change::RaiseVersion { to, supported_by };
        let _unchanged_if_it_is_as_high = self.state.apply(Command { at: self.as_of_ms, change });
        self
    }

    /// Exempts the administrator identity in `dir` from the suspension of access.
    pub fn keep_identity(&mut self, dir: &Path) -> anyhow::Result<()> {
        let files = IdentityFiles::load(dir)?;
        ensure!(
            files.role() == Role::Admin && files.cluster() == self.member.cluster_id,
            "{} is not the identity of an administrator of this cluster",
            dir.display()
        );
        let own = presented_certificate(files.identity().name.clone(), files.certificate())
            .with_context(|| format!("cannot read the certificate in {}", dir.display()))?;
        ensure!(
            self.state.auth.revoked_ms(&own.name, own.not_before_ms).is_none(),
            "the certificate in {} has been revoked, and stays refused; recover without --keep-identity, then issue \
             a new identity as root with `bellwether-controller admin-identity`",
            dir.display()
        );
        self.kept_certificate =
            Some(CertificateId { name: own.name, not_before_ms: own.not_before_ms });
        Ok(())
    }

    /// The controllers that the recovery removes.
    pub fn lost(&self) -> impl Iterator<Item = &Member> {
        self.state.controllers.values().filter(|it| it.id != self.member.id.0)
    }

    fn answering(&self) -> Vec<&str> {
        let answers = |it: &&Member| {
            it.address.parse().is_ok_and(|ip| listens(SocketAddr::new(ip, it.ports.raft)))
        };
        self.lost().filter(answers).map(|it| it.name.as_str()).collect()
    }

    /// Checks whether the shared storage records a recovery with a higher Raft term than this recovery plan has. If so,
    /// raises the plan's term to match, or fails if a controller of the recorded recovery is still reachable. Does
    /// nothing if this host cannot read the storage.
    fn after_other_recoveries(mut self) -> anyhow::Result<Self> {
        let storage = self.state.cluster.as_ref().map_or(&self.member.storage, |it| &it.storage);
        let bytes = std::fs::read(storage.join("claims/recovery.json")).unwrap_or_default();
        let notice = serde_json::from_slice::<Notice>(&bytes).ok();
        let Some(notice) = notice.filter(|it| it.term > self.term) else { return Ok(self) };
        if let Some(other) = notice.controllers.iter().find(|it| listens(it.raft_addr())) {
            bail!("the cluster has already been recovered on {}; join it instead", other.name);
        }
        self.term = notice.term;
        Ok(self)
    }

    /// Carries out the recovery. Returns the path at which the old database is kept, if there was one.
    pub fn carry_out(self) -> anyhow::Result<Option<PathBuf>> {
        let Self { data_dir, member, mut state, term, index, source, kept_certificate, .. } = self;
        let now = SystemTime::UNIX_EPOCH.elapsed().map_err(|_| anyhow!("the clock is not set"))?;
        let (id, term) = (member.id.0, term_after(term, now.as_secs()));
        let (name, address) = (member.name.clone(), member.address.to_string());
        let sole = Member { id, name, address, ports: member.ports };
        let voter = SoleVoter { id, node: controller_node(&sole), term, index: index + 1 };
        state.begin_recovery(u64::try_from(now.as_millis())?, sole, term);
        if let Some(certificate) = kept_certificate
            && state.version >= version::ADOPTION
        {
            state.recovery.suspended.confirm_certificate(certificate);
        }
        match source {
            Source::Survivor(database) => {
                let kept = data_dir.join(format!("{DATABASE_FILE}.before-{}", now.as_millis()));
                database.replace(&state, &voter, &kept)?;
                Ok(Some(kept))
            }
            Source::Backup(contents) => {
                let files = contents.files.iter().map(|(name, bytes)| (&**name, &**bytes));
                let fill = |dir: &Path| anyhow::Ok(create_database(dir, &state, &voter)?);
                restore_controller(&data_dir, &member, files, fill).map(|()| None)
            }
        }
    }
}

fn listens(address: SocketAddr) -> bool {
    TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok()
}
