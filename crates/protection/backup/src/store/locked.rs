//! A repository under S3 Object Lock (ADR 0060).
//!
//! A lock protects a version, and not a name: anyone with the credentials can add a delete marker or another version, on
//! some servers even with an earlier date. So this store ignores delete markers, and offers every version of a pack or a
//! manifest. Their readers know the hash of what they want.

use std::collections::HashMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use parking_lot::Mutex;

use super::s3::{S3, is_absent, is_declined};
use super::versions::{Retention, Version, Versions};
use super::{Object, READ_BYTES_MAX, Reads, S3Location, Store};
use crate::keys::{Config, random};
use crate::names::{ABORTED, BACKUPS, CONFIGS, PACKS, TEMPORARY};
use crate::refusal::{Answer, read_one};
use crate::{Error, ErrorKind, Result};

/// The lock on the object with which a server is checked. S3 refuses clients whose clock is off by half of this.
const CHECK_LOCK_S: u32 = 30 * 60;
const CONFIG_BYTES_MAX: u64 = 4096;

type Client = Arc<Versions>;

pub struct Locked {
    s3: S3,
    /// See [`S3Location::lock_s`].
    pub(crate) lock_s: u32,
    /// The versions of each object that was listed, the oldest first.
    listed: Mutex<HashMap<String, Vec<Version>>>,
}

fn folder_of(name: &str) -> &str {
    name.split('/').next().unwrap_or_default()
}

fn is_protected(name: &str) -> bool {
    [PACKS.name, BACKUPS.name].contains(&folder_of(name))
}

impl Locked {
    pub(super) fn new(location: &S3Location, stall_timeout: Duration) -> Result<Self> {
        let s3 = S3::new(location, stall_timeout)?;
        Ok(Self { s3, lock_s: location.lock_s, listed: Mutex::default() })
    }

    /// The end of a lock that begins now, rounded up to a second.
    pub(crate) fn end_of(lock_s: u32) -> Timestamp {
        let end = Timestamp::now().as_second() + 1 + i64::from(lock_s);
        Timestamp::from_second(end).unwrap_or(Timestamp::MAX)
    }

    /// Returns this store if the place has ever held the config record of a locked repository, and otherwise a plain one.
    pub(super) fn or_plain(self) -> Result<Arc<dyn Store>> {
        let list = async |it: Client, key: String| it.list(&key, "").await;
        let key = self.s3.path(CONFIGS[0]).to_string();
        let has_versions = self.s3.on_versions("list", CONFIGS[0], is_declined, key, list)?;
        // Only a bucket with versioning gives its objects version IDs.
        if has_versions
            .is_some_and(|page| page.versions.iter().any(|it| !["", "null"].contains(&&*it.id)))
        {
            for version in self.history(CONFIGS[0])? {
                let record = self.read_config(&version)?;
                // A record that is hidden and cannot be read must not let the place look empty.
                if matches!(Config::parse(&record), Ok(Some(it)) if it.lock_s > 0)
                    || (record.is_empty()
                        && self.s3.get(CONFIGS[0], None).is_ok_and(|it| it.is_none()))
                {
                    return Ok(Arc::new(self));
                }
            }
        }
        Ok(Arc::new(self.s3))
    }

    /// Checks that the server enforces locks in compliance mode, and lets an unlocked version be deleted.
    pub(crate) fn check(&self) -> Result<()> {
        let unfit =
            |problem: &str| Error::invalid(format!("cannot lock backups in {self}: {problem}"));
        let name = format!("{TEMPORARY}/{:016x}.lock-check", u64::from_le_bytes(random()?));
        let (until, data) = (Self::end_of(CHECK_LOCK_S), Bytes::from_static(b"check"));
        self.put_locked(&name, data.clone(), until).map_err(|error| match error.kind() {
            ErrorKind::Invalid => unfit(&format!(
                "create the bucket with Object Lock enabled ({})",
                error.to_string().rsplit_once(". ").map_or("", |it| it.0)
            )),
            _ => error,
        })?;
        self.s3.put(&name, data)?;
        let ignored =
            || unfit("the server accepts locks, but does not enforce them. Use another server");
        let history = self.history(&name)?;
        let [locked, .., plain] = &history[..] else { return Err(ignored()) };
        if self.retention(plain)?.is_some() {
            return Err(unfit(
                "the bucket has a default retention, which would also lock temporary objects. Remove it",
            ));
        }
        self.remove(plain)?;
        let extended = Self::end_of(CHECK_LOCK_S + 1);
        self.retain(locked, extended)?;
        let attack = async |it: Client, (version, until): (Version, Timestamp)| {
            let _must_fail = it.retain(&version, until).await;
            it.delete(&version).await
        };
        self.s3.on_versions("check", &name, is_declined, (locked.clone(), until), attack)?;
        let holds = self.holds(locked, extended)? && self.read(locked, None)?.is_some();
        if holds { Ok(()) } else { Err(ignored()) }
    }

    /// Writes an object that is locked from the start.
    pub(crate) fn put_locked(&self, name: &str, data: Bytes, until: Timestamp) -> Result<()> {
        let put = |it: Client, (key, data): (String, Bytes)| async move {
            it.put_locked(&key, data, until).await
        };
        let argument = (self.s3.path(name).to_string(), data);
        self.s3.on_versions("write", name, |_| false, argument, put).map(drop)
    }

    /// Locks a pack at least until this time.
    pub(crate) fn extend(&self, name: &str, until: Timestamp) -> Result<()> {
        let gone =
            || Error::damaged(format!("lock {self}/{name}: it is missing. Verify the repository"));
        let versions = Some(self.known(name)?).filter(|it| !it.is_empty()).ok_or_else(gone)?;
        versions.iter().try_for_each(|it| self.retain(it, until))
    }

    /// Until when the object cannot be deleted; `None` if it can be now.
    pub(crate) fn locked_until(&self, name: &str) -> Result<Option<Timestamp>> {
        let ends = self.history(name)?.into_iter().map(|it| self.end(&it));
        Ok(ends.collect::<Result<Vec<_>>>()?.into_iter().flatten().max())
    }

    /// When the lock of a version ends; `None` if it has none now.
    pub(crate) fn end(&self, version: &Version) -> Result<Option<Timestamp>> {
        Ok(self.retention(version)?.map(|it| it.until).filter(|it| *it >= Timestamp::now()))
    }

    pub(crate) fn retain(&self, version: &Version, until: Timestamp) -> Result<()> {
        let retain = |it: Client, version: Version| async move { it.retain(&version, until).await };
        match self.s3.on_versions("lock", self.name(version), |_| false, version.clone(), retain) {
            // A lock that is longer already cannot be shortened.
            Err(error)
                if error.kind() != ErrorKind::Unreachable && self.holds(version, until)? =>
            {
                Ok(())
            }
            outcome => outcome.map(drop),
        }
    }

    fn holds(&self, version: &Version, until: Timestamp) -> Result<bool> {
        Ok(self.retention(version)?.is_some_and(|it| it.is_compliance && it.until >= until))
    }

    fn retention(&self, version: &Version) -> Result<Option<Retention>> {
        let read = async |it: Client, version: Version| it.retention(&version).await;

        self.s3
            .on_versions("read the lock of", self.name(version), is_absent, version.clone(), read)
            .map(Option::flatten)
    }

    /// The versions of an object, the oldest first.
    pub(crate) fn history(&self, name: &str) -> Result<Vec<Version>> {
        Ok(self.entries(name)?.into_iter().rev().filter(|it| !it.is_marker).collect())
    }

    /// The versions and delete markers of an object, the newest first.
    fn entries(&self, name: &str) -> Result<Vec<Version>> {
        let mut found = Vec::new();
        self.scan(name, "", |it| found.extend(Some(it).filter(|it| self.name(it) == name)))?;
        Ok(found)
    }

    /// Lists everything that begins with `name` and `separator`.
    fn scan(&self, name: &str, separator: &str, mut each: impl FnMut(Version)) -> Result<()> {
        let prefix =
            format!("{}{separator}", self.s3.path(name)).trim_start_matches('/').to_owned();
        let list =
            async |it: Client, (prefix, after): (String, String)| it.list(&prefix, &after).await;
        let mut next = Some(String::new());
        while let Some(after) = next.take()
            && let Some(page) = self.s3.on_versions(
                "list",
                name,
                |_| false,
                (prefix.clone(), after.clone()),
                list,
            )?
        {
            if page.next == Some(after) {
                return Err(Error::invalid(format!(
                    "list {self}/{name}: the server cannot list all versions"
                )));
            }
            page.versions.into_iter().for_each(&mut each);
            next = page.next;
        }
        Ok(())
    }

    fn name<'a>(&self, version: &'a Version) -> &'a str {
        let rest = version.key.strip_prefix(&format!("{}/", self.s3.path("")));
        rest.unwrap_or(&version.key)
    }

    fn known(&self, name: &str) -> Result<Vec<Version>> {
        if let Some(known) = self.listed.lock().get(name) {
            return Ok(known.clone());
        }
        let versions = self.history(name)?;
        if !versions.is_empty() {
            self.listed.lock().insert(name.to_owned(), versions.clone());
        }
        Ok(versions)
    }

    pub(crate) fn try_read_config(&self, version: &Version) -> Result<Bytes> {
        self.read(version, Some(0..CONFIG_BYTES_MAX)).map(Option::unwrap_or_default)
    }

    /// Reads a version of a config record. One that the server refuses counts as empty, so that it hides no other.
    pub(crate) fn read_config(&self, version: &Version) -> Result<Bytes> {
        match self.try_read_config(version) {
            Err(error) if error.kind() != ErrorKind::Unreachable => Ok(Bytes::new()),
            read => read,
        }
    }

    fn read(&self, version: &Version, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let range = range.unwrap_or(0..READ_BYTES_MAX);
        let range = range.start..range.end.min(version.bytes);
        if range.is_empty() {
            return Ok(Some(Bytes::new()));
        }
        let get = async |it: Client, (version, range): (Version, _)| it.get(&version, range).await;
        self.s3.on_versions("read", self.name(version), is_absent, (version.clone(), range), get)
    }

    pub(crate) fn remove(&self, version: &Version) -> Result<()> {
        let delete = async |it: Client, version: Version| it.delete(&version).await;
        self.s3
            .on_versions("delete", self.name(version), is_absent, version.clone(), delete)
            .map(drop)
    }
}

// Marks in `aborted/` are ignored, because they could hide a backup. They are not needed: a writer locks its packs
// before it writes its manifest, so even a late manifest is complete.
impl Store for Locked {
    fn put(&self, name: &str, data: Bytes) -> Result<()> {
        self.s3.put(name, data)
    }

    fn overwrite(&self, name: &str, data: Bytes) -> Result<()> {
        self.s3.overwrite(name, data)
    }

    fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        if folder_of(name) == ABORTED.name {
            return Ok(None);
        }
        let read = || {
            if is_protected(name) {
                self.get_each(name, range.clone())?.next().unwrap_or(Ok(None))
            } else {
                self.s3.get(name, range.clone())
            }
        };
        // No backup depends on what is read here, such as the index, so the caller can do without an unreadable object.
        match read_one(self, read)? {
            Answer::Served(object) => Ok(object),
            Answer::Refused(error) => Err(Error::damaged(error.to_string())),
        }
    }

    fn get_each<'a>(&'a self, name: &'a str, range: Option<Range<u64>>) -> Result<Reads<'a>> {
        let read = move |it| self.read(&it, range.clone());
        Ok(Box::new(self.known(name)?.into_iter().map(read)))
    }

    fn list(&self, folder: &str) -> Result<Vec<Object>> {
        if !is_protected(folder) {
            return if folder == ABORTED.name { Ok(Vec::new()) } else { self.s3.list(folder) };
        }
        let mut all = HashMap::<_, Vec<_>>::new();
        self.scan(folder, "/", |it| {
            if !it.is_marker {
                all.entry(self.name(&it).to_owned()).or_default().push(it);
            }
        })?;
        all.values_mut().for_each(|it| it.reverse());
        let object = |(name, it): (&String, &Vec<Version>)| {
            let name = name.split_once('/')?.1.into();
            let oldest = it.first()?;
            Some(Object { name, bytes: oldest.bytes, modified: oldest.modified })
        };
        let objects = all.iter().filter_map(object).collect();
        self.listed.lock().extend(all);
        Ok(objects)
    }

    fn delete(&self, name: &str) -> Result<()> {
        if !is_protected(name) {
            return self.s3.delete(name);
        }
        self.entries(name)?.iter().try_for_each(|it| self.remove(it))
    }

    fn is_empty(&self) -> Result<bool> {
        let mut is_empty = true;
        self.scan("", "/", |it| is_empty &= ["", TEMPORARY].contains(&folder_of(self.name(&it))))?;
        Ok(is_empty)
    }

    fn locks(&self) -> Option<&Locked> {
        Some(self)
    }
}

impl fmt::Display for Locked {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.s3.fmt(formatter)
    }
}
