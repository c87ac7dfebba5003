//! A VMM process under test, running the real test guest and controlled through the same API that an agent uses.

pub mod grub;
pub use bellwether_test_support::loader;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use bellwether_proto::v1::vmm_client::VmmClient;
use bellwether_proto::v1::{
    ConsoleInput, ConsoleOutput, CreateRequest, Disk, LoadAheadReply, LoadAheadRequest, LoadReply,
    LoadRequest, PreCopyProgress, SaveReply, SaveRequest, StartReply, StartRequest, StateFile,
    StatusRequest, StopRequest, VmSpec, VmmStatus,
};
use bellwether_test_support::wait::{wait_for, wait_for_ok};
use bellwether_types::Processor;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use uuid::Uuid;

/// The timeout for anything that is expected to happen, long enough for the slowest machine.
pub const LONG: Duration = Duration::from_secs(60);

/// Returns the path of the test guest. Fails the test if it is missing.
pub fn guest() -> PathBuf {
    if let Some(path) = std::env::var_os("BELLWETHER_TEST_GUEST") {
        return PathBuf::from(path);
    }
    let built = Path::new(env!("CARGO_MANIFEST_DIR")).join("../demo/guest/target");
    ["x86_64-unknown-linux-gnu/release", "release"]
        .iter()
        .map(|profile| built.join(profile).join("bellwether-guest"))
        .find(|path| path.exists())
        .unwrap_or_else(|| {
            panic!(
                "the test guest is not built: run `cargo build --release --manifest-path \
                 demo/guest/Cargo.toml`, or name it in BELLWETHER_TEST_GUEST"
            )
        })
}

/// Returns the CPU features that this host can expose to guests.
pub fn host_cpu() -> Processor {
    let program = env!("CARGO_BIN_EXE_bellwether-vmm");
    let output = Command::new(program).arg("processor").output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Creates a disk image that contains only zeros.
pub fn disk(directory: &Path, name: &str, bytes: u64) -> PathBuf {
    let path = directory.join(name);
    std::fs::File::create(&path).unwrap().set_len(bytes).unwrap();
    path
}

/// The configuration of a test VM.
#[derive(Clone)]
pub struct Config {
    pub request: CreateRequest,
}

impl Config {
    /// Creates the default configuration: one vCPU, 64 MiB, no disk, and a tick every 10 ms.
    pub fn new() -> Self {
        let spec = VmSpec {
            name: "test".into(),
            vcpus: 1,
            memory_mib: 64,
            kernel: guest().display().to_string(),
            cmdline: "tick_ms=10 journal_ms=10 mem_mib=8".into(),
            ..Default::default()
        };
        Self {
            request: CreateRequest {
                vm_id: Uuid::new_v4().to_string(),
                spec: Some(spec),
                arbiter: "storage".into(),
                ..Default::default()
            },
        }
    }

    pub fn spec(&mut self) -> &mut VmSpec {
        self.request.spec.as_mut().unwrap()
    }

    pub fn with_disk(mut self, path: &Path) -> Self {
        self.add_disk(path, false);
        self
    }

    pub fn add_disk(&mut self, path: &Path, read_only: bool) {
        let (path, format) = (path.display().to_string(), "raw".into());
        let disk = Disk { path, format, read_only, ..Default::default() };
        self.spec().disks.push(disk);
    }
}

/// One VMM process.
pub struct Vmm {
    pub child: Child,
    pub client: VmmClient<Channel>,
    pub directory: PathBuf,
}

impl Vmm {
    /// Starts an empty VMM with its socket in a directory of its own below `directory`.
    pub async fn spawn(directory: &Path) -> Self {
        Self::spawn_as(Command::new(env!("CARGO_BIN_EXE_bellwether-vmm")), directory).await
    }

    /// Like `spawn`, but ignores SIGXFSZ, so that a write beyond a file size limit fails without killing the process.
    pub async fn spawn_limitable(directory: &Path) -> Self {
        let mut shell = Command::new("sh");
        let program = env!("CARGO_BIN_EXE_bellwether-vmm");
        shell.args(["-c", "trap '' XFSZ; exec \"$0\" \"$@\"", program]);
        Self::spawn_as(shell, directory).await
    }

    async fn spawn_as(mut program: Command, directory: &Path) -> Self {
        let directory = directory.join(format!("vmm-{}", Uuid::new_v4()));
        let socket = directory.join("api.sock");
        let child = program
            .args(["--log", "info", "serve", "--api-socket"])
            .arg(&socket)
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        let client = connect(&socket).await;
        Self { child, client, directory }
    }

    /// Starts a VMM and creates its machine.
    pub async fn created(directory: &Path, config: &Config) -> Self {
        let mut vmm = Self::spawn(directory).await;
        vmm.create(config).await.unwrap();
        vmm
    }

    /// Starts a VMM and runs its guest at this epoch.
    pub async fn running(directory: &Path, config: &Config, epoch: u64) -> Self {
        let mut vmm = Self::created(directory, config).await;
        vmm.start(epoch).await.unwrap();
        vmm
    }

    pub async fn create(&mut self, config: &Config) -> Result<VmmStatus, Status> {
        Ok(self.client.create(config.request.clone()).await?.into_inner())
    }

    pub async fn start(&mut self, epoch: u64) -> Result<StartReply, Status> {
        self.start_within(epoch, 0, false).await
    }

    pub async fn start_within(
        &mut self,
        epoch: u64,
        lock_wait_ms: u64,
        consume: bool,
    ) -> Result<StartReply, Status> {
        let request =
            StartRequest { epoch, lock_wait_ms, consume_state_file: consume, ..Default::default() };
        Ok(self.client.start(request).await?.into_inner())
    }

    pub async fn load(&mut self, file: &StateFile) -> Result<LoadReply, Status> {
        Ok(self
            .client
            .load(LoadRequest { file: Some(file.clone()), ..Default::default() })
            .await?
            .into_inner())
    }

    /// Prefetches the pieces that a pre-copy progress message lists.
    pub async fn load_ahead(
        &mut self,
        progress: PreCopyProgress,
    ) -> Result<LoadAheadReply, Status> {
        let PreCopyProgress { path, epoch, generation, pieces, .. } = progress;
        let request = LoadAheadRequest { path, epoch, generation, pieces };
        Ok(self.client.load_ahead(request).await?.into_inner())
    }

    pub async fn save(&mut self, directory: &Path, generation: u64) -> Result<SaveReply, Status> {
        let directory = directory.display().to_string();
        let request = SaveRequest { directory, generation, ..Default::default() };
        Ok(self.client.save(request).await?.into_inner())
    }

    /// Migrates the guest to a new VMM process with the same machine, at epoch 2.
    pub async fn moved(&mut self, directory: &Path, config: &Config) -> Self {
        let file = self.save(directory, 1).await.unwrap().file.unwrap();
        let mut target = Self::created(directory, config).await;
        target.load(&file).await.unwrap();
        self.stop().await;
        target.start(2).await.unwrap();
        target
    }

    pub async fn status(&mut self) -> VmmStatus {
        self.client.status(StatusRequest {}).await.unwrap().into_inner()
    }

    /// Waits until the VMM reports this state, with a reason that starts with `reason`.
    pub async fn wait_state(&mut self, state: &str, reason: &str) -> VmmStatus {
        wait_for_ok(&format!("never reached {state} ({reason})"), async || {
            let status = self.status().await;
            if status.state == state && status.reason.starts_with(reason) {
                Ok(status)
            } else {
                Err(format!("{status:?}"))
            }
        })
        .await
    }

    /// Waits until all restored memory is loaded.
    pub async fn wait_memory(&mut self) {
        wait_for("memory is never whole", async || {
            let status = self.status().await;
            (status.memory_loaded_bytes == status.memory_total_bytes).then_some(())
        })
        .await;
    }

    pub async fn stop(&mut self) -> ExitStatus {
        self.client.stop(StopRequest {}).await.unwrap();
        self.wait_exit().await
    }

    /// Waits until the process exits.
    pub async fn wait_exit(&mut self) -> ExitStatus {
        wait_for("the VMM does not end", async || self.child.try_wait().unwrap()).await
    }

    pub fn exit_record(&self) -> serde_json::Value {
        let bytes = std::fs::read(self.directory.join("exit.json")).unwrap();
        serde_json::from_slice(&bytes).unwrap()
    }

    pub fn socket(&self) -> PathBuf {
        self.directory.join("api.sock")
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    pub async fn console(&mut self) -> Console {
        let (input, from) = mpsc::channel(4);
        let stream = self.client.console(ReceiverStream::new(from)).await.unwrap().into_inner();
        Console { input, stream, partial: String::new(), lines: vec![] }
    }

    /// Opens the virtio console, as opposed to the serial one.
    pub async fn hvc0(&mut self) -> Console {
        let (input, from) = mpsc::channel(4);
        let stream = self.client.virtio_console(ReceiverStream::new(from)).await.unwrap();
        Console { input, stream: stream.into_inner(), partial: String::new(), lines: vec![] }
    }
}

impl Drop for Vmm {
    fn drop(&mut self) {
        let _ended_already = self.child.kill();
        let _reaped_already = self.child.wait();
    }
}

async fn connect(socket: &Path) -> VmmClient<Channel> {
    let connect = async || bellwether_vmm::api::connect(socket).await;
    VmmClient::new(wait_for_ok("the VMM does not answer on its socket", connect).await)
}

/// Removes escape sequences, and any carriage return directly before one. A sequence can appear in the middle of a
/// word, because on a busy machine a boot loader may move the cursor to where it already is. Some firmware sends a
/// carriage return before that move.
fn drop_cursor_moves(text: &mut String) {
    const BEGIN: &str = "\x1b[";
    while let Some(start) = text.find(BEGIN) {
        let after = start + BEGIN.len();
        let Some(end) = text[after..].find(|end: char| end.is_ascii_alphabetic()) else { break };
        let start = start - usize::from(text[..start].ends_with('\r'));
        text.replace_range(start..=after + end, "");
    }
}

/// A guest console, read line by line.
pub struct Console {
    input: mpsc::Sender<ConsoleInput>,
    stream: Streaming<ConsoleOutput>,
    partial: String,
    pub lines: Vec<String>,
}

impl Console {
    /// Sends a command to the guest.
    pub async fn send(&self, line: &str) {
        self.input.send(ConsoleInput { data: format!("{line}\n").into_bytes() }).await.unwrap();
    }

    /// Types a line to a program that reads keys through the firmware. The firmware buffers 15 keys and drops the rest,
    /// so this waits for the program to echo the keys as it types.
    pub async fn type_line(&mut self, line: &str) {
        const AHEAD: usize = 8;
        let keys = format!("{line}\r");
        for (index, key) in keys.bytes().enumerate() {
            if let Some(seen) = index.checked_sub(AHEAD) {
                self.wait_text(&keys[seen..=seen]).await;
            }
            self.input.send(ConsoleInput { data: vec![key] }).await.unwrap();
        }
    }

    /// Waits for a text that need not be a whole line, such as a prompt, and discards the output before it.
    pub async fn wait_text(&mut self, text: &str) {
        let found = async {
            loop {
                drop_cursor_moves(&mut self.partial);
                if let Some(at) = self.partial.find(text) {
                    self.partial.drain(..at + text.len());
                    return;
                }
                self.receive().await;
            }
        };
        if timeout(LONG, found).await.is_err() {
            panic!("no text `{text}` in {:?}", self.partial);
        }
    }

    /// Returns the next line that starts with `prefix`. Fails the test if the guest reports a fatal error.
    pub async fn wait_for(&mut self, prefix: &str) -> String {
        self.wait_until(prefix, |line| line.starts_with(prefix)).await
    }

    pub async fn wait_until(&mut self, what: &str, is_it: impl Fn(&str) -> bool) -> String {
        let found = async {
            loop {
                let line = self.next_line().await;
                assert!(!line.starts_with("FATAL"), "broken promise: the guest reports {line}");
                if is_it(&line) {
                    return line;
                }
            }
        };
        match timeout(LONG, found).await {
            Ok(line) => line,
            Err(_) => panic!(
                "no line `{what}`; the last ones: {:#?}",
                self.lines.iter().rev().take(20).collect::<Vec<_>>()
            ),
        }
    }

    /// Waits for the next line that starts with `kind`, and returns its number: 7 for `tick 7 ...`.
    pub async fn number(&mut self, kind: &str) -> u64 {
        number(&self.wait_for(&format!("{kind} ")).await)
    }

    /// Whether the guest prints no line for this long.
    pub async fn is_silent_for(&mut self, span: Duration) -> bool {
        timeout(span, self.next_line()).await.is_err()
    }

    /// Collects the remaining lines of a VMM that is exiting.
    pub async fn read_to_end(&mut self) {
        while let Ok(Some(chunk)) = self.stream.message().await {
            self.partial.push_str(&String::from_utf8_lossy(&chunk.data));
        }
        while self.partial.contains('\n') {
            self.next_line().await;
        }
    }

    async fn next_line(&mut self) -> String {
        loop {
            if let Some((line, rest)) = self.partial.split_once('\n') {
                let line = line.trim_end().to_owned();
                self.partial = rest.to_owned();
                self.lines.push(line.clone());
                return line;
            }
            self.receive().await;
        }
    }

    async fn receive(&mut self) {
        let chunk = self.stream.message().await.expect("the console broke off");
        let chunk = chunk.expect("the console ended");
        self.partial.push_str(&String::from_utf8_lossy(&chunk.data));
    }
}

/// The second word of a line as a number.
pub fn number(line: &str) -> u64 {
    line.split_whitespace()
        .nth(1)
        .and_then(|word| word.parse().ok())
        .unwrap_or_else(|| panic!("no number in {line}"))
}

/// Asserts that a call was refused with this code and with all these words.
pub fn assert_refused<T: std::fmt::Debug>(outcome: Result<T, Status>, code: Code, words: &[&str]) {
    let status = outcome.expect_err("this should have been refused");
    assert_eq!(status.code(), code, "{}", status.message());
    for word in words {
        assert!(status.message().contains(word), "`{word}` is not in: {}", status.message());
    }
}
