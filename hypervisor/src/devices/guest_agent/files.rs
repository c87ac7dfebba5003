//! Reads and writes small files in the guest.
//!
//! At most one is open at a time. A handle that cannot be closed at once is closed before the next file is opened.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::json;

use super::client::GuestAgent;
use super::wire::{AgentError, FILE_OPEN};

/// The size of one read or write. It is small enough to fit, after Base64 encoding, into the host's buffer for the
/// guest agent's port.
const CHUNK_BYTES: usize = 32 * 1024;

impl GuestAgent {
    /// The first `count` bytes of a file, or all of a shorter one.
    pub async fn read_file(&self, path: &str, count: usize) -> Result<Vec<u8>, AgentError> {
        let _one_at_a_time = self.files.lock().await;
        let handle = self.open_file(path, "r").await?;
        let reply =
            self.call("guest-file-read", || json!({ "handle": handle, "count": count })).await;
        self.close_file().await?;
        let bytes = reply?["buf-b64"].as_str().and_then(|text| BASE64_STANDARD.decode(text).ok());
        bytes.filter(|bytes| bytes.len() <= count).ok_or(AgentError::Nonsense)
    }

    /// Replaces the contents of a file.
    pub async fn write_file(&self, path: &str, contents: &[u8]) -> Result<(), AgentError> {
        let _one_at_a_time = self.files.lock().await;
        // The guest agent makes the files that it creates world-writable. So if the file is missing and would be empty,
        // do not create it.
        let handle = if contents.is_empty() && !self.can_read(path).await? {
            return Ok(());
        } else {
            self.open_file(path, "w").await?
        };
        let written = self.write_chunks(handle, contents).await;
        // The agent buffers writes, so a full file system may be reported only when the file is closed.
        let closed = self.close_file().await;
        written.and(closed)
    }

    async fn can_read(&self, path: &str) -> Result<bool, AgentError> {
        match self.open_file(path, "r").await {
            Ok(_) => self.close_file().await.map(|()| true),
            Err(AgentError::Refused(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn write_chunks(&self, handle: i64, contents: &[u8]) -> Result<(), AgentError> {
        for chunk in contents.chunks(CHUNK_BYTES) {
            let arguments = json!({ "handle": handle, "buf-b64": BASE64_STANDARD.encode(chunk) });
            if self.call("guest-file-write", || arguments).await?["count"] != chunk.len() {
                return Err(AgentError::Nonsense);
            }
        }
        Ok(())
    }

    async fn open_file(&self, path: &str, mode: &str) -> Result<i64, AgentError> {
        match self.close_file().await {
            // Ignore a refusal: a guest agent that has restarted does not know the old handle.
            Ok(()) | Err(AgentError::Refused(_)) => {}
            Err(error) => return Err(error),
        }
        let handle = self.call(FILE_OPEN, || json!({ "path": path, "mode": mode })).await?;
        handle.as_i64().ok_or(AgentError::Nonsense)
    }
}
