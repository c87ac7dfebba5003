//! Opening and creating a repository.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;

use crate::config::{self, misplaced};
use crate::keys::{Config, Keys, check_key};
use crate::names::{CONFIGS, TEMPORARY};
use crate::{Error, ErrorKind, Location, Locked, Result, Store};

const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// Sizes and times that affect neither the format nor safety.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// A pack is uploaded once it has this size.
    pub pack_bytes: usize,
    /// How often a writer shows that it is alive.
    pub heartbeat: Duration,
    /// How long a garbage collector waits for a writer's heartbeat before it cancels that writer's backup.
    pub writer_timeout: Duration,
}

impl Default for Tuning {
    fn default() -> Self {
        let (heartbeat, writer_timeout) = (Duration::from_secs(3), Duration::from_secs(60));
        Self { pack_bytes: 16 << 20, heartbeat, writer_timeout }
    }
}

/// An open repository. Clones are cheap.
#[derive(Clone)]
pub struct Repository {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) keys: Arc<Keys>,
    pub(crate) config: Arc<Config>,
    pub(crate) tuning: Tuning,
    id: Arc<str>,
}

/// The result of reading something that the repository's storage may have lost or damaged.
pub enum Found<T> {
    Intact(T),
    Absent,
    Damaged,
}

impl<T> Found<T> {
    /// Decodes an intact object with `open`, which returns `None` if it finds damage.
    pub fn and_then<U>(self, open: impl FnOnce(T) -> Option<U>) -> Found<U> {
        match self {
            Self::Intact(object) => open(object).map_or(Found::Damaged, Found::Intact),
            Self::Absent => Found::Absent,
            Self::Damaged => Found::Damaged,
        }
    }

    /// Classifies the result of [`Store::get`].
    pub fn of(read: Result<Option<T>>) -> Result<Self> {
        match read {
            Ok(object) => Ok(object.map_or(Self::Absent, Self::Intact)),
            Err(error) if error.kind() == ErrorKind::Damaged => Ok(Self::Damaged),
            Err(error) => Err(error),
        }
    }
}

impl Repository {
    /// Opens an existing repository, which must have `required_id` if that is given. `key` has 16 bytes to 64 KiB.
    pub fn open(location: &Location, key: &[u8], required_id: Option<&str>) -> Result<Self> {
        match required_id {
            // The caller has opened it before, and knows whether it is locked.
            Some(_) => Self::open_in(location.store(STALL_TIMEOUT)?, key, required_id),
            None => Self::discover(location, key, None),
        }
    }

    /// Like [`Self::open`], for a repository that may be locked although `location` does not say so.
    pub fn discover(location: &Location, key: &[u8], required_id: Option<&str>) -> Result<Self> {
        Self::open_in(location.discover(STALL_TIMEOUT)?, key, required_id)
    }

    /// Checks that the credentials allow what a backup and a prune do.
    pub fn check_writable(&self) -> Result<()> {
        let name = format!("{TEMPORARY}/check");
        self.store.put(&name, "check".into()).and_then(|()| self.store.delete(&name))?;
        self.backup_ids()?;
        self.store.locks().map_or(Ok(()), Locked::check)
    }

    /// Opens a repository, or creates one if the directory or prefix exists and is empty. Also returns whether the
    /// repository was created.
    pub fn open_or_create(location: &Location, key: &[u8]) -> Result<(Self, bool)> {
        Self::open_or_create_in(location.discover(STALL_TIMEOUT)?, key)
    }

    /// Opens the repository with this ID, and returns the IDs of its backups. This is fast: it reads no manifest.
    pub fn probe(location: &Location, key: &[u8], id: &str) -> Result<BTreeSet<String>> {
        let repository = Self::open(location, key, Some(id))?;
        Ok(repository.backup_ids()?.iter().map(|id| format!("{id:016x}")).collect())
    }

    /// Like [`Self::open`], but takes a [`Store`] instead of a location.
    pub fn open_in(store: Arc<dyn Store>, key: &[u8], required_id: Option<&str>) -> Result<Self> {
        check_key(key)?;
        let found = config::find(&*store, required_id, |it| it.unlock(key))?;
        let (config, keys) = found.ok_or_else(|| misplaced(&*store, "no backup repository"))?;
        let id = format!("{:032x}", config.id);
        let (keys, config) = (Arc::new(keys), Arc::new(config));
        Ok(Self { store, keys, config, tuning: Tuning::default(), id: id.into() })
    }

    /// Like [`Self::open_or_create`], but takes a [`Store`] instead of a location.
    pub fn open_or_create_in(store: Arc<dyn Store>, key: &[u8]) -> Result<(Self, bool)> {
        check_key(key)?;
        let is_new = config::find(&*store, None, |it| it.unlock(key))?.is_none();
        if is_new && !store.is_empty()? {
            return Err(Error::invalid(format!(
                "{store} is not empty, and holds no backup repository. Choose an empty place"
            )));
        }
        let locks = store.locks().filter(|it| it.lock_s > 0);
        locks.map_or(Ok(()), Locked::check)?;
        if is_new {
            let record = Config::generate(key, locks.map_or(0, |it| it.lock_s))?;
            CONFIGS.iter().try_for_each(|name| store.put(name, record.clone().into()))?;
        }
        Ok((Self::open_in(store, key, None)?, is_new))
    }

    pub fn with_tuning(self, tuning: Tuning) -> Self {
        Self { tuning, ..self }
    }

    /// The repository's ID: 32 hexadecimal digits.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// For how long new backups are locked; 0 if they are not.
    pub fn lock_s(&self) -> u32 {
        self.store
            .locks()
            .map_or(0, |it| if it.lock_s == 0 { self.config.lock_s } else { it.lock_s })
    }

    /// In a locked repository, its locks and the end of one that begins now.
    pub(crate) fn next_lock(&self) -> Result<Option<(&Locked, Timestamp)>> {
        match self.store.locks() {
            None if self.config.lock_s > 0 => Err(Error::invalid(format!(
                "{} holds a locked repository, but its versions cannot be read, so nothing can be added. Check \
                 the permissions, and add the repository again",
                self.store
            ))),
            locks => Ok(locks.map(|it| (it, Locked::end_of(self.lock_s())))),
        }
    }

    /// Encrypts and writes an object. Public for the fuzz target, which forges objects.
    #[doc(hidden)]
    pub fn put_sealed(&self, name: &str, data: &[u8]) -> Result<()> {
        self.store.put(name, self.keys.seal(name, data)?.into())
    }

    pub(crate) fn get_sealed(&self, name: &str) -> Result<Found<Vec<u8>>> {
        Ok(Found::of(self.store.get(name, None))?.and_then(|object| self.keys.open(name, &object)))
    }
}
