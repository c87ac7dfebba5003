//! Finds, repairs and replaces the stored config records, which hold the master key under the repository's key.
//!
//! A key is changed in two steps, so that the cluster can record the new key while both keys work:
//!
//! ```text
//!   old, old --add_key--> old, new --remove_other_keys--> new, new
//! ```
//!
//! In a locked repository the new record is a further version, and the old one can be removed when its lock has ended.

use std::collections::BTreeMap;

use jiff::Timestamp;

use crate::keys::{Config, check_key};
use crate::names::CONFIGS;
use crate::repository::Found;
use crate::store::Version;
use crate::{Error, ErrorKind, Locked, Repository, Result, Store};

/// Passes each intact record of the repository to `open`, until that returns a value. `None` if there is no record at all.
pub fn find<T>(
    store: &dyn Store,
    required_id: Option<&str>,
    open: impl Fn(&Config) -> Option<T>,
) -> Result<Option<(Config, T)>> {
    let (mut refusal, mut damage, mut opened) = (None, None, BTreeMap::new());
    let mut declined = None;
    let may_be_ambiguous = store.locks().is_some() && required_id.is_none();
    for name in CONFIGS {
        let records: Box<dyn Iterator<Item = _>> = match store.locks() {
            Some(locks) => Box::new(
                locks.history(name)?.into_iter().map(|it| locks.try_read_config(&it).map(Some)),
            ),
            None => Box::new(std::iter::once(store.get(name, None))),
        };
        for record in records {
            let record = match record {
                // In a locked repository, a version that cannot be read must hide no other.
                Err(error) if error.is_refusal() && store.locks().is_some() => {
                    declined = Some(error);
                    continue;
                }
                record => record,
            };
            let parsed = match Found::of(record)? {
                Found::Intact(record) => Config::parse(&record).transpose(),
                Found::Damaged => None,
                Found::Absent => continue,
            };
            match parsed.map(|it| check(store, it?, required_id)) {
                Some(Ok(config)) => match open(&config) {
                    Some(it) if may_be_ambiguous => {
                        _ = opened.entry(config.id).or_insert((config, it))
                    }
                    Some(it) => return Ok(Some((config, it))),
                    None => refusal = Some(wrong_key(store)),
                },
                Some(Err(error)) => refusal = refusal.or(Some(error)),
                None => damage = Some(unreadable(store)),
            }
        }
    }
    if opened.len() > 1 {
        let ids = Vec::from_iter(opened.keys().take(20).map(|id| format!("{id:032x}"))).join(", ");
        return Err(Error::invalid(format!(
            "the key opens several repositories at {store}, so someone has forged one. Choose yours with \
             `bell backup repo add --id ID`, or without a cluster with --repo-id; there are: {ids}"
        )));
    }
    match opened.pop_first() {
        Some((_, only)) => Ok(Some(only)),
        None => refusal.or(declined).or(damage).map_or(Ok(None), Err),
    }
}

fn check(store: &dyn Store, config: Config, required_id: Option<&str>) -> Result<Config> {
    let id = format!("{:032x}", config.id);
    match required_id.filter(|required| *required != id) {
        Some(required) => {
            Err(misplaced(store, &format!("the repository {id} instead of {required}")))
        }
        None if config.lock_s == 0 && store.locks().is_some() => Err(Error::invalid(format!(
            "the repository {store} was created without a lock. Create a locked one in an empty place, and copy \
             the backups there with `bell backup copy`"
        ))),
        None => Ok(config),
    }
}

pub fn misplaced(store: &dyn Store, contents: &str) -> Error {
    let remedy = "Check the location, and that the right storage is mounted";
    Error::new(ErrorKind::NotFound, format!("{store} holds {contents}. {remedy}"))
}

fn wrong_key(store: &dyn Store) -> Error {
    let remedy = "Use the key file that it was created with, or last changed to";
    Error::new(ErrorKind::WrongKey, format!("wrong key for the repository {store}. {remedy}"))
}

fn unreadable(store: &dyn Store) -> Error {
    Error::damaged(format!(
        "{store}/config is damaged, or belongs to another program. Check the location and the permissions, or \
         restore the file from a copy of the repository"
    ))
}

impl Repository {
    /// Makes `key` open the repository, as well as the key with which it was opened.
    pub fn add_key(&self, key: &[u8]) -> Result<()> {
        check_key(key)?;
        if self.config.unlock(key).is_some() {
            return Ok(());
        }
        let record = self.config.rewrap(&self.keys, key)?;
        let Some((locks, mut until)) = self.next_lock()? else {
            // After an interrupted change, only the second copy may have the present key.
            self.ensure_record(CONFIGS[0])?;
            return self.store.overwrite(CONFIGS[1], record.into());
        };
        let (older, own) = self.own_version(locks, CONFIGS[0])?;
        for version in older {
            if matches!(Config::parse(&locks.read_config(&version)?), Ok(Some(it)) if it.unlock(key).is_some())
            {
                return Err(Error::invalid(
                    "this locked repository has had that key before. Generate a new one",
                ));
            }
        }
        // The new key must open the existing backups for as long as they are locked.
        until = until.max(own.map_or(Ok(None), |it| locks.end(&it))?.unwrap_or(until));
        CONFIGS.iter().try_for_each(|name| locks.put_locked(name, record.clone().into(), until))
    }

    /// Removes the keys from before the one with which the repository was opened. If a lock prevents that, returns its end.
    pub fn remove_other_keys(&self) -> Result<Option<Timestamp>> {
        let Some(locks) = self.store.locks() else {
            return CONFIGS.iter().try_for_each(|name| self.ensure_record(name)).map(|()| None);
        };
        let mut kept_until = None;
        for name in CONFIGS {
            let (older, own) = self.own_version(locks, name)?;
            if own.is_none() {
                continue;
            }
            for version in &older {
                match locks.end(version)? {
                    None => locks.remove(version)?,
                    end => kept_until = kept_until.max(end),
                }
            }
        }
        Ok(kept_until)
    }

    /// Locks the record in use and the later ones, because the key may have changed since the repository was opened.
    pub(crate) fn lock_configs(&self, locks: &Locked, until: Timestamp) -> Result<()> {
        for name in CONFIGS {
            let mut is_locked = false;
            for version in locks.history(name)?.iter().rev() {
                let record = locks.read_config(version)?;
                if matches!(Config::parse(&record), Ok(Some(it)) if it.id == self.config.id) {
                    is_locked = locks.retain(version, until).map(|()| true)?;
                }
                if record == self.config.record {
                    break;
                }
            }
            if !is_locked {
                locks.put_locked(name, self.config.record.clone().into(), until)?;
            }
        }
        Ok(())
    }

    /// The versions of a record that precede the one in use, and that one.
    fn own_version(&self, locks: &Locked, name: &str) -> Result<(Vec<Version>, Option<Version>)> {
        let mut older = Vec::new();
        for version in locks.history(name)? {
            if locks.read_config(&version)? == self.config.record {
                return Ok((older, Some(version)));
            }
            older.push(version);
        }
        Ok((older, None))
    }

    fn ensure_record(&self, name: &str) -> Result<()> {
        match Found::of(self.store.get(name, None))? {
            Found::Intact(record) if record == self.config.record => Ok(()),
            _ => self.store.overwrite(name, self.config.record.clone().into()),
        }
    }

    /// Restores a damaged record from its copy, and returns notes. The key may have changed since the repository was opened.
    pub(crate) fn repair_configs(&self) -> Result<Vec<String>> {
        let (store, mut notes) = (&*self.store, Vec::new());
        // In a locked repository, each backup restores a missing record.
        if store.locks().is_some() {
            return Ok(notes);
        }
        for name in CONFIGS {
            let found = Found::of(store.get(name, None))?.and_then(|it| Config::parse(&it).ok()?);
            if !matches!(found, Found::Intact(it) if it.id == self.config.id) {
                let copy = find(store, Some(self.id()), |_| Some(()));
                let copy = copy.and_then(|it| it.ok_or_else(|| unreadable(store)));
                let outcome = match copy.and_then(|(it, ())| store.put(name, it.record.into())) {
                    Ok(()) => "has been restored from its copy".to_owned(),
                    Err(error) => format!("could not be restored: {error}"),
                };
                notes.push(format!("{store}/{name} was damaged or missing, and {outcome}"));
            }
        }
        Ok(notes)
    }
}
