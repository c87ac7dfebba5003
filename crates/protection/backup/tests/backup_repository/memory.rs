//! An in-memory store for a repository, whose clients can be interrupted at any request.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use bellwether_backup::{Error, ErrorKind, Object, Repository, Result, Store, Tuning};
use bytes::Bytes;
use parking_lot::Mutex;

use crate::support::KEY;

pub type Objects = BTreeMap<String, Bytes>;
type Hook = Arc<dyn Fn(&str, &str) -> Result<()> + Send + Sync>;

#[derive(Clone, Default)]
pub struct Target {
    objects: Arc<Mutex<Objects>>,
    capacity: Arc<Mutex<Option<u64>>>,
}

impl Target {
    pub fn client(&self, tuning: Tuning) -> (Repository, Arc<Client>) {
        let client = Arc::new(Client { target: self.clone(), hook: Mutex::default() });
        (Repository::open_or_create_in(client.clone(), KEY).unwrap().0.with_tuning(tuning), client)
    }

    pub fn snapshot(&self) -> Objects {
        self.objects.lock().clone()
    }

    pub fn revert(&self, snapshot: &Objects) {
        self.objects.lock().clone_from(snapshot);
    }

    pub fn bytes(&self, prefix: &str) -> u64 {
        bytes(&self.objects.lock(), prefix)
    }

    pub fn count(&self, prefix: &str) -> usize {
        self.snapshot().keys().filter(|name| name.starts_with(prefix)).count()
    }

    pub fn set_capacity(&self, bytes: Option<u64>) {
        *self.capacity.lock() = bytes;
    }
}

fn bytes(objects: &Objects, prefix: &str) -> u64 {
    objects.iter().filter(|it| it.0.starts_with(prefix)).map(|it| it.1.len() as u64).sum()
}

pub struct Client {
    target: Target,
    hook: Mutex<Option<Hook>>,
}

impl Client {
    /// Installs a hook. It is called before each request with the operation and the object's name, and again after each
    /// write with the operation `"reply"`.
    pub fn intercept(&self, hook: impl Fn(&str, &str) -> Result<()> + Send + Sync + 'static) {
        *self.hook.lock() = Some(Arc::new(hook));
    }

    fn step(&self, operation: &str, name: &str) -> Result<()> {
        let hook = self.hook.lock().clone();
        hook.map_or(Ok(()), |hook| hook(operation, name))
    }
}

pub fn outage() -> Error {
    Error::new(ErrorKind::Unreachable, "the target is gone")
}

impl Store for Client {
    fn put(&self, name: &str, data: Bytes) -> Result<()> {
        self.step("put", name)?;
        let mut objects = self.target.objects.lock();
        let capacity = self.target.capacity.lock().unwrap_or(u64::MAX);
        if !data.is_empty() && bytes(&objects, "") + data.len() as u64 > capacity {
            return Err(Error::new(ErrorKind::Full, "the target is full"));
        }
        objects.insert(name.into(), Bytes::copy_from_slice(&data));
        drop(objects);
        self.step("reply", name)
    }

    fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        self.step("get", name)?;
        let range = range.unwrap_or(0..u64::MAX);
        Ok(self.target.objects.lock().get(name).map(|data| {
            let [start, end] = [range.start, range.end].map(|it| data.len().min(it as usize));
            data.slice(start..end)
        }))
    }

    fn list(&self, folder: &str) -> Result<Vec<Object>> {
        self.step("list", folder)?;
        let object = |(name, data): (String, Bytes)| {
            let name = name.strip_prefix(folder)?.strip_prefix('/')?.to_owned();
            Some(Object { name, bytes: data.len() as u64, modified: SystemTime::UNIX_EPOCH })
        };
        Ok(self.target.snapshot().into_iter().filter_map(object).collect())
    }

    fn delete(&self, name: &str) -> Result<()> {
        self.step("delete", name)?;
        self.target.objects.lock().remove(name);
        Ok(())
    }

    fn is_empty(&self) -> Result<bool> {
        Ok(self.target.snapshot().is_empty())
    }
}

impl fmt::Display for Client {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("memory")
    }
}
