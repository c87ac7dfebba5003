//! Opening and creating a repository.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::keys::{Config, Keys, check_key};
use crate::manifest::backup_ids;
use crate::names::CONFIGS;
use crate::{Error, ErrorKind, Location, Result, Store};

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
        Self::open_in(location.store(STALL_TIMEOUT)?, key, required_id)
    }

    /// Opens a repository, or creates one if the directory or prefix exists and is empty. Also returns whether the
    /// repository was created.
    pub fn open_or_create(location: &Location, key: &[u8]) -> Result<(Self, bool)> {
        Self::open_or_create_in(location.store(STALL_TIMEOUT)?, key)
    }

    /// Checks that `location` holds the repository with this ID, and returns the IDs of its backups. This is fast: it
    /// reads no manifest and derives no key.
    pub fn probe(location: &Location, id: &str) -> Result<BTreeSet<String>> {
        let store = location.store(STALL_TIMEOUT)?;
        identify(&*store, Some(id))?;
        Ok(backup_ids(&*store)?.iter().map(|id| format!("{id:016x}")).collect())
    }

    /// Like [`Self::open`], but takes a [`Store`] instead of a location.
    pub fn open_in(store: Arc<dyn Store>, key: &[u8], required_id: Option<&str>) -> Result<Self> {
        check_key(key)?;
        let (config, id) = identify(&*store, required_id)?;
        let keys = config.unlock(key).ok_or_else(|| {
            let remedy = "Use the key file that it was created with";
            Error::new(
                ErrorKind::WrongKey,
                format!("wrong key for the repository {store}. {remedy}"),
            )
        })?;
        let (keys, config) = (Arc::new(keys), Arc::new(config));
        Ok(Self { store, keys, config, tuning: Tuning::default(), id: id.into() })
    }

    /// Like [`Self::open_or_create`], but takes a [`Store`] instead of a location.
    pub fn open_or_create_in(store: Arc<dyn Store>, key: &[u8]) -> Result<(Self, bool)> {
        check_key(key)?;
        let is_new = read_config(&*store)?.is_none();
        if is_new {
            let record = Config::generate(key)?;
            if !store.is_empty()? {
                return Err(Error::invalid(format!(
                    "{store} is not empty, and holds no backup repository. Choose an empty place"
                )));
            }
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

    /// Encrypts and writes an object. Public for the fuzz target, which forges objects.
    #[doc(hidden)]
    pub fn put_sealed(&self, name: &str, data: &[u8]) -> Result<()> {
        self.store.put(name, self.keys.seal(name, data)?.into())
    }

    pub(crate) fn get_sealed(&self, name: &str) -> Result<Found<Vec<u8>>> {
        Ok(Found::of(self.store.get(name, None))?.and_then(|object| self.keys.open(name, &object)))
    }
}

/// The configuration and the ID of an existing repository.
fn identify(store: &dyn Store, required_id: Option<&str>) -> Result<(Config, String)> {
    let not_found = |problem: String| {
        let remedy = "Check the location, and that the right storage is mounted";
        Error::new(ErrorKind::NotFound, format!("{store} {problem}. {remedy}"))
    };
    let config =
        read_config(store)?.ok_or_else(|| not_found("holds no backup repository".into()))?;
    let id = format!("{:032x}", config.id);
    match required_id.filter(|required| *required != id) {
        Some(required) => {
            Err(not_found(format!("holds the repository {id} instead of {required}")))
        }
        None => Ok((config, id)),
    }
}

/// Reads the first intact copy of the config record; `None` if there is no copy at all.
fn read_config(store: &dyn Store) -> Result<Option<Config>> {
    let mut exists = false;
    for name in CONFIGS {
        let found = Found::of(store.get(name, None))?;
        exists |= !matches!(found, Found::Absent);
        if let Found::Intact(record) = found
            && let Some(config) = Config::parse(&record)?
        {
            return Ok(Some(config));
        }
    }
    if exists {
        Err(Error::damaged(format!(
            "{store}/config is damaged, or belongs to another program. Check the location, or \
             restore the file from a copy of the repository"
        )))
    } else {
        Ok(None)
    }
}
