//! A fake guest agent, whose replies and delays the test sets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};

use super::rig::Rig;

pub const SYNC: &str = "guest-sync-delimited";

#[derive(Default)]
pub struct Script {
    /// The bytes that a command is answered with, instead of the usual reply.
    pub replies: BTreeMap<&'static str, Vec<u8>>,
    /// How long a command takes.
    pub delays: BTreeMap<&'static str, Duration>,
    pub requests: Vec<Value>,
    pub handles: BTreeSet<u64>,
}

#[derive(Clone, Default)]
pub struct Agent(Arc<Mutex<Script>>);

impl Agent {
    /// Starts the scripted guest agent, and opens its port to the host.
    pub fn start(rig: &Arc<Rig>) -> Self {
        let agent = Self::default();
        tokio::spawn(agent.clone().serve(Arc::clone(rig)));
        rig.pipe.set_open(true);
        agent
    }

    pub fn script(&self) -> MutexGuard<'_, Script> {
        self.0.lock()
    }

    pub fn returns(&self, command: &'static str, value: Value) {
        self.sends(command, format!("{}\n", json!({ "return": value })).as_bytes());
    }

    pub fn sends(&self, command: &'static str, bytes: &[u8]) {
        self.script().replies.insert(command, bytes.to_vec());
    }

    pub fn hang(&self) {
        self.sends(SYNC, b"");
    }

    /// The arguments of each request for this command.
    pub fn received(&self, command: &str) -> Vec<Value> {
        let script = self.script();
        let requests = script.requests.iter().filter(|request| request["execute"] == command);
        requests.map(|request| request["arguments"].clone()).collect()
    }

    async fn serve(self, rig: Arc<Rig>) {
        loop {
            rig.work.notified().await;
            let bytes = rig.pipe.take(usize::MAX);
            for line in bytes.split(|byte| b"\n\xff".contains(byte)).filter(|it| !it.is_empty()) {
                let (delay, reply) = self.script().execute(serde_json::from_slice(line).unwrap());
                if let Some(delay) = delay {
                    tokio::time::sleep(delay).await;
                }
                rig.pipe.receive(&reply[..reply.len().min(rig.pipe.room())]);
            }
        }
    }
}

impl Script {
    fn execute(&mut self, request: Value) -> (Option<Duration>, Vec<u8>) {
        self.requests.push(request.clone());
        let command = request["execute"].as_str().unwrap();
        let reply = match self.replies.get(command) {
            Some(bytes) => bytes.clone(),
            None => self.usual_reply(command, &request["arguments"]),
        };
        (self.delays.get(command).copied(), reply)
    }

    fn usual_reply(&mut self, command: &str, arguments: &Value) -> Vec<u8> {
        let value = match command {
            SYNC => {
                // Precede the reply with stale output, as interrupted requests would leave it.
                let reply = format!("{{\"return\": {}}}\n", arguments["id"]);
                return [b"{\"return\": 7}\nnonsense\n{\xff", reply.as_bytes()].concat();
            }
            "guest-shutdown" => return Vec::new(),
            "guest-file-open" => {
                self.handles.insert(self.requests.len() as u64);
                json!(self.requests.len())
            }
            "guest-file-close" => {
                self.handles.remove(&arguments["handle"].as_u64().unwrap());
                json!({})
            }
            "guest-set-time" => json!({}),
            _ => return b"{\"error\": {\"desc\": \"disabled\"}}\n".to_vec(),
        };
        format!("{}\n", json!({ "return": value })).into_bytes()
    }
}
