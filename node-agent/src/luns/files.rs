//! The files through which the agent and a LUN's server talk. They are in the runtime directory.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use bellwether_proto::v1;
use prost::Message;

use super::error::{Context, Result};

const CONFIG: &str = "config.pb";
const STATUS: &str = "status.pb";
const LOCK: &str = "lock";

#[derive(Clone, Debug)]
pub struct ServerDir(pub PathBuf);

impl ServerDir {
    pub fn of(runtime_dir: &Path, wwid: &str) -> Self {
        Self(runtime_dir.join("luns").join(wwid))
    }

    fn write(&self, name: &str, message: &impl Message) -> Result<()> {
        fs::create_dir_all(&self.0).at("create", &self.0)?;
        let new = self.0.join(format!("{name}.new"));
        fs::write(&new, message.encode_to_vec()).at("write", &new)?;
        fs::rename(&new, self.0.join(name)).at("rename", &new)
    }

    fn read<M: Message + Default>(&self, name: &str) -> Result<M> {
        let path = self.0.join(name);
        Ok(M::decode(&*fs::read(&path).at("read", &path)?)?)
    }

    /// The agent writes the configuration, with only this LUN.
    pub fn write_config(&self, config: &v1::LunConfig) -> Result<()> {
        self.write(CONFIG, config)
    }

    pub fn config(&self) -> Result<v1::LunConfig> {
        self.read(CONFIG)
    }

    pub fn write_status(&self, status: &v1::LunServerStatus) -> Result<()> {
        self.write(STATUS, status)
    }

    pub fn status(&self) -> Option<v1::LunServerStatus> {
        self.read(STATUS).ok()
    }

    /// The file that a server keeps locked for as long as it lives.
    pub fn lock_file(&self) -> Result<File> {
        let path = self.0.join(LOCK);
        File::options().append(true).create(true).read(true).open(&path).at("open", &path)
    }

    pub fn has_server(&self) -> bool {
        self.lock_file().is_ok_and(|file| file.try_lock_shared().is_err())
    }
}
