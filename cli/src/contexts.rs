//! The contexts in `bell.toml`: the endpoints and the administrator identity of each known cluster.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use bellwether_input::{from_toml, locate, read_text};
use bellwether_member::{create_private_dir, write_atomic};
use bellwether_types::text::excerpt;
use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};

use crate::exit::{Exit, Failure};

/// How to reach one cluster, and as whom.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Context {
    /// The controllers' API addresses, or for a login their HTTPS addresses. They are tried in this order.
    pub endpoints: Vec<SocketAddr>,
    /// The directory with `ca.pem`, `cert.pem` and `key.pem`, or with the `login.toml` of `bell login`.
    pub identity: PathBuf,
    /// Whether `endpoints` is updated by commands that learn the cluster's current controllers. The field is written to
    /// the file only if it is true, because the first release of `bell` rejects unknown fields.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub auto_refresh: bool,
}

/// All contexts of a file.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Contexts {
    /// The context that is used when none is named.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current: Option<String>,
    #[serde(default)]
    pub contexts: BTreeMap<String, Context>,
}

impl Contexts {
    /// Finds a context by name, or the current one.
    pub fn choose(&self, name: Option<&str>) -> Result<(&str, &Context), Failure> {
        let Some(name) = name.or(self.current.as_deref()) else {
            return Err(Failure::usage("no cluster is selected: there is no current context")
                .remedy(
                    "run `bell` on the host where the cluster was set up, add a context with \
                 `bell context add`, or create a cluster with `bell setup`",
                ));
        };
        match self.contexts.get_key_value(name) {
            Some((name, context)) => Ok((name, context)),
            None => Err(Failure::new(
                Exit::NotFound,
                format!("there is no context `{}`", excerpt(name)),
            )
            .remedy("`bell context list` shows the available contexts")),
        }
    }
}

/// Where contexts are kept.
pub struct ContextFile {
    path: PathBuf,
}

impl ContextFile {
    /// The given file, or `~/.config/bellwether/bell.toml`.
    pub fn locate(given: Option<&Path>) -> Result<Self, Failure> {
        let path = match given {
            Some(path) => path.to_path_buf(),
            None => locate(&home()?.join(".config/bellwether/bell.toml")),
        };
        let path = std::path::absolute(&path)
            .map_err(|error| Failure::usage(format!("--config {}: {error}", path.display())))?;
        Ok(Self { path })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The directory that holds the contexts file and the identities.
    pub fn dir(&self) -> &Path {
        self.path.parent().unwrap_or(Path::new("/"))
    }

    /// Reads the contexts. A missing file counts as empty.
    pub fn load(&self) -> Result<Contexts, Failure> {
        let text = match read_text(&self.path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Ok(Contexts::default());
            }
            Err(error) => return Err(self.unusable(&error.to_string())),
        };
        from_toml(&text).map_err(|error| self.unusable(&error.to_string()))
    }

    /// Changes the file under a lock, so that concurrent commands do not lose each other's changes.
    pub fn change<T>(
        &self,
        change: impl FnOnce(&mut Contexts) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        create_private_dir(self.dir()).map_err(|error| self.unusable(&error.to_string()))?;
        let _lock = self.lock().map_err(|error| self.unusable(&error.to_string()))?;
        let mut contexts = self.load()?;
        let done = change(&mut contexts)?;
        let text = toml::to_string(&contexts).map_err(|error| self.unusable(&error.to_string()))?;
        write_atomic(&self.path, text.as_bytes(), 0o600)
            .map_err(|error| self.unusable(&error.to_string()))?;
        Ok(done)
    }

    /// Removes the file and its lock if no context is left.
    pub fn remove_if_empty(&self) -> Result<(), Failure> {
        let _lock = self.lock().map_err(|error| self.unusable(&error.to_string()))?;
        if self.load()? != Contexts::default() {
            return Ok(());
        }
        std::fs::remove_file(&self.path)
            .and_then(|()| std::fs::remove_file(self.lock_path()))
            .map_err(|error| self.unusable(&error.to_string()))
    }

    /// The lock is a separate file, because replacing the contexts file would lose a lock on it.
    fn lock_path(&self) -> PathBuf {
        let mut name = OsString::from(".");
        name.push(self.path.file_name().unwrap_or_default());
        name.push(".lock");
        self.dir().join(name)
    }

    fn lock(&self) -> std::io::Result<File> {
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(self.lock_path())?;
        rustix::fs::flock(&file, FlockOperation::LockExclusive)?;
        Ok(file)
    }

    fn unusable(&self, reason: &str) -> Failure {
        Failure::usage(format!("{}: {reason}", self.path.display()))
            .remedy("fix the file, or select another with --config")
    }
}

fn home() -> Result<PathBuf, Failure> {
    match std::env::var_os("HOME") {
        Some(home) if !home.is_empty() => Ok(PathBuf::from(home)),
        _ => Err(Failure::usage("cannot locate the configuration file: HOME is not set")
            .remedy("specify the file with --config or $BELLWETHER_CONFIG")),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn context(port: u16) -> Context {
        Context {
            endpoints: vec![SocketAddr::from(([127, 0, 0, 1], port))],
            identity: "/root/admin".into(),
            auto_refresh: false,
        }
    }

    fn add(file: &ContextFile, name: &str, port: u16) {
        file.change(|all| {
            all.contexts.insert(name.into(), context(port));
            all.current = Some(name.into());
            Ok(())
        })
        .unwrap();
    }

    #[test]
    fn the_file_of_the_first_release_is_read() {
        let path =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/9f4eb5a/settings/bell.toml");
        let all = ContextFile::locate(Some(path.as_ref())).unwrap().load().unwrap();
        let (name, context) = all.choose(None).unwrap();
        assert_eq!((name, context.endpoints.len()), ("lab", 2));
    }

    #[test]
    fn change_keeps_existing_contexts_and_file_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let file = ContextFile::locate(Some(&dir.path().join("new/bell.toml"))).unwrap();
        assert_eq!(file.load().unwrap(), Contexts::default());
        add(&file, "lab", 7400);
        add(&file, "production", 7500);
        let all = file.load().unwrap();
        assert_eq!(all.choose(None).unwrap(), ("production", &context(7500)));
        assert_eq!(all.choose(Some("lab")).unwrap(), ("lab", &context(7400)));
        assert_eq!(all.choose(Some("x")).unwrap_err().exit, Exit::NotFound);
        assert_eq!(Contexts::default().choose(None).unwrap_err().exit, Exit::Usage);
        let mode = std::fs::metadata(file.path()).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn a_refused_change_and_a_bad_file_leave_the_file_alone() {
        let dir = tempfile::tempdir().unwrap();
        let file = ContextFile::locate(Some(&dir.path().join("bell.toml"))).unwrap();
        add(&file, "lab", 7400);
        let before = std::fs::read(file.path()).unwrap();
        let refused = file.change(|all| {
            all.contexts.clear();
            Err::<(), _>(Failure::usage("no"))
        });
        assert!(refused.is_err());
        assert_eq!(std::fs::read(file.path()).unwrap(), before);
        std::fs::write(file.path(), "colour = 1\n").unwrap();
        let failure = file.load().unwrap_err();
        assert!(failure.message.contains("bell.toml") && failure.message.contains("colour"));
    }
}
