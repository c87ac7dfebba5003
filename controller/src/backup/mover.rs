//! The leader's end of a data mover's job.

use std::collections::BTreeSet;
use std::time::Duration;

use bellwether_core::backup::{Location, Repository, Secrets};
use bellwether_core::tasks::work::Target;
use bellwether_core::{Node, State};
use bellwether_member::CallFailure;
use bellwether_proto::v1;
use bellwether_proto::v1::host_backups_client::HostBackupsClient;
use bellwether_types::capability::BACKUPS;
use bellwether_types::vm::Spec;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use super::damage::Unrecorded;
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::base::files::{NODES_TRIED_MAX, Worker, no_worker};
use crate::base::links::Use;
use crate::base::rpc::Incoming;
use crate::tasks::Progress;
use crate::tasks::{Begin, Task};

pub use bellwether_proto::v1::mover_input::Kind as Input;
pub use bellwether_proto::v1::mover_job::Kind as Job;
pub use bellwether_proto::v1::mover_output::Kind as Output;

/// A mover reports every second, so one that is silent for this long is considered lost.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// How many inputs may be queued for a mover before the sender blocks.
pub const INPUTS_MAX: usize = 8;
/// The size limit of a mover's message. A job's last report can describe 1,000 backups and 1,000 damaged ones.
const OUTPUT_BYTES_MAX: usize = 16 << 20;

/// A snapshot of a repository's record, taken when an operation began.
#[derive(Clone)]
pub struct Access {
    pub name: String,
    pub repository: Repository,
}

impl Access {
    /// Looks up a repository by name. An empty name is accepted if there is only one repository.
    pub fn to(controller: &Controller, name: &str) -> Result<Self, Error> {
        let state = controller.state();
        let (name, repository) = state.repository(name).map_err(refusal)?;
        Ok(Self { name: name.clone(), repository: repository.clone() })
    }

    /// Describes a task on the whole repository, such as "prune of repository nas".
    pub fn begin(&self, noun: &str, request: Vec<u8>) -> Begin {
        let (subject, targets) = (
            format!("{noun} of repository {}", self.name),
            vec![Target::Repository(self.repository.id.clone())],
        );
        Begin { subject, pool: String::new(), targets, request }
    }

    /// Looks up a task's repository. Fails if the name now refers to a different repository than when the task began.
    pub fn of_task(task: &Task, name: &str) -> Result<Self, Error> {
        let access = Self::to(&task.controller, name)?;
        let target = Target::Repository(access.repository.id.clone());
        if !task.is_resumed || task.read(|work| work.targets.contains(&target)) {
            Ok(access)
        } else {
            Err(Error::not_found(format!("repository {name} was replaced by another one")))
        }
    }

    /// The same with the repository's present secrets, which may have changed since the operation began.
    pub fn renewed(&self, controller: &Controller) -> Self {
        let present = Self::to(controller, &self.name).ok();
        present.filter(|it| it.repository.id == self.repository.id).unwrap_or_else(|| self.clone())
    }

    pub fn job(&self, kind: Option<Job>) -> v1::MoverJob {
        let Secrets { key, s3_access_key_id, s3_secret_access_key } =
            self.repository.secrets.clone();
        v1::MoverJob {
            location: Some(location(&self.repository.location)),
            secrets: Some(v1::RepositorySecrets { key, s3_access_key_id, s3_secret_access_key }),
            repository_id: self.repository.id.clone(),
            repository_name: self.name.clone(),
            vmm_socket: String::new(),
            proxy_url: String::new(),
            may_be_locked: false,
            kind,
        }
    }
}

pub fn location(location: &Location) -> v1::RepositoryLocation {
    let Location { path, s3_url, s3_region, s3_ca_pem, lock_s } = location.clone();
    v1::RepositoryLocation { path, s3_url, s3_region, s3_ca_pem, lock_s }
}

/// A running data mover job. Dropping this handle ends the job.
///
/// Its errors name the node. ABORTED means that a new attempt may succeed. Damage that it reports is recorded.
pub struct Mover {
    node: String,
    input: mpsc::Sender<v1::MoverInput>,
    output: Incoming<v1::MoverOutput>,
    repository_id: String,
    damage: Unrecorded,
    has_found_damage: bool,
}

impl Mover {
    pub async fn on(
        controller: &Controller,
        node: &Node,
        access: &Access,
        job: Job,
    ) -> Result<Self, Error> {
        Self::start(controller, node, access.renewed(controller).job(Some(job))).await
    }

    pub async fn start(
        controller: &Controller,
        node: &Node,
        job: v1::MoverJob,
    ) -> Result<Self, Error> {
        let (name, repository_id) = (node.name.clone(), job.repository_id.clone());
        let channel = controller.links.host(node, Use::Bulk).map_err(Error::refused)?;
        let mut client =
            HostBackupsClient::new(channel).max_decoding_message_size(OUTPUT_BYTES_MAX);
        let (input, queue) = mpsc::channel(INPUTS_MAX);
        let _is_empty = input.try_send(v1::MoverInput { kind: Some(Input::Job(job)) });
        let started = timeout(SILENCE_MAX, client.run(ReceiverStream::new(queue))).await;
        let started = started.map_err(|_| silent(&name))?;
        let output = started.map_err(|status| failed(&name, &status.into()))?.into_inner().into();
        let damage = controller.part::<Unrecorded>().clone();
        Ok(Self { node: name, input, output, repository_id, damage, has_found_damage: false })
    }

    /// Starts a job that needs only the repository, on the first node that answers.
    pub async fn anywhere(
        controller: &Controller,
        access: &Access,
        job: Job,
    ) -> Result<Self, Error> {
        let (nodes, mut failure) = (nodes(&controller.state()), no_worker());
        for node in nodes.iter().take(NODES_TRIED_MAX) {
            match Self::on(controller, node, access, job.clone()).await {
                Err(error) if error.kind() == ErrorKind::Aborted => failure = error,
                started => return started,
            }
        }
        Err(failure)
    }

    /// Returns a sender for the mover's input, for use while another future waits for the mover's output. The job stays
    /// alive for as long as any such sender exists.
    pub fn sender(&self) -> mpsc::Sender<v1::MoverInput> {
        self.input.clone()
    }

    pub async fn send(&mut self, input: Input) {
        let _explained_by_the_output = self.input.send(v1::MoverInput { kind: Some(input) }).await;
    }

    /// Returns the next output. Cancel-safe.
    pub async fn next(&mut self) -> Result<Output, Error> {
        // The job's failure follows. Whoever sees it must also see that the backup is not ready.
        if self.has_found_damage {
            self.damage.flush().await;
            self.has_found_damage = false;
        }
        let output = self.receive().await?;
        // The damage in a job's result is left to the caller, because a copy's is in another repository.
        if let Output::Progress(report) = &output
            && !report.done
        {
            for damage in &report.damaged {
                self.damage.add(&self.repository_id, &damage.id, damage.is_refused);
                self.has_found_damage = true;
            }
        }
        Ok(output)
    }

    /// Has a listed backup recorded if its manifest is damaged or refused.
    pub fn note_if_unreadable(&self, backup: &v1::Backup) {
        if !backup.problem.is_empty() {
            self.damage.add(&self.repository_id, &backup.id, backup.is_refused);
        }
    }

    /// Waits briefly until the findings are recorded.
    pub async fn flush_findings(&mut self) {
        self.damage.flush().await;
    }

    async fn receive(&mut self) -> Result<Output, Error> {
        let output = timeout(SILENCE_MAX, self.output.message()).await;
        match output.map_err(|_| silent(&self.node))? {
            // Ignore an unknown kind of message, which a later release may send.
            Ok(Some(output)) => Ok(output.kind.unwrap_or(Output::Progress(Default::default()))),
            Ok(None) => Err(Error::aborted(format!("{}: the data mover ended early", self.node))),
            Err(error) => Err(failed(&self.node, &error)),
        }
    }

    /// Passes each of the mover's outputs to a callback, and returns the final result.
    pub async fn drain(
        &mut self,
        mut each: impl FnMut(Output),
    ) -> Result<v1::BackupProgress, Error> {
        loop {
            match self.next().await? {
                Output::Progress(last) if last.done => return Ok(last),
                output => each(output),
            }
        }
    }

    /// Forwards the mover's progress reports to `progress`, and returns the final result.
    pub async fn finish(&mut self, progress: &Progress) -> Result<v1::BackupProgress, Error> {
        self.drain(|output| {
            if let Output::Progress(report) = output {
                progress.report(report.step, report.bytes, report.total_bytes);
            }
        })
        .await
    }
}

fn silent(node: &str) -> Error {
    let seconds = SILENCE_MAX.as_secs();
    Error::aborted(format!("{node}: the data mover has sent nothing for {seconds} s"))
}

/// Converts a mover's error. The result must not look like a failure of this controller, or the client would try
/// another controller; see [`Worker::failed`].
fn failed(node: &str, error: &Error) -> Error {
    use ErrorKind::{Aborted, Cancelled, Exhausted, Invalid, NotFound};
    if error.call_failure() != CallFailure::Answered {
        let text = format!("{node}: the connection to its agent failed: {}", error.reason());
        return Error::aborted(text);
    }
    let code = match error.kind() {
        code @ (Aborted | Invalid | NotFound | Exhausted) => code,
        Cancelled => Aborted,
        _ => ErrorKind::Refused,
    };
    Error::new(code, format!("{node}: {}", error.message()))
}

/// Whether a node is online and runs movers.
pub fn can_run(node: &Node) -> bool {
    node.is_online() && node.capabilities.contains(BACKUPS)
}

/// The online nodes that run movers. Those that are being drained, and may go down soon, come last.
pub fn nodes(state: &State) -> Vec<Node> {
    let mut nodes: Vec<Node> = state
        .nodes
        .values()
        .filter(|node| can_run(node) && state.trusts_with_files(node))
        .cloned()
        .collect();
    nodes.sort_by_key(|node| node.cordoned);
    nodes
}

/// A node that runs movers, may run this VM, and sees the storages of its disks.
pub async fn node_for(controller: &Controller, spec: &Spec) -> Result<Node, Error> {
    let names: Vec<String> = {
        let state = controller.state();
        spec.disks.iter().map(|it| state.storage_of(&it.path).to_owned()).collect()
    };
    let may_run = |node: &Node| spec.may_run_on(node.id);
    node_seeing(controller, &Vec::from_iter(names.iter().map(String::as_str)), may_run).await
}

/// Finds a node that runs data movers, passes `is_suitable`, and can access all of these storages.
pub async fn node_seeing(
    controller: &Controller,
    storages: &[&str],
    is_suitable: impl Fn(&Node) -> bool,
) -> Result<Node, Error> {
    let (mut candidates, storages) = {
        let state = controller.state();
        let names = BTreeSet::from_iter(storages);
        let storages: Result<Vec<_>, _> = names.iter().map(|name| state.storage(name)).collect();
        (nodes(&state), storages.map_err(refusal)?)
    };
    candidates.retain(is_suitable);
    let mut failure = no_worker();
    'nodes: for node in candidates.into_iter().take(NODES_TRIED_MAX) {
        let worker = Worker::on(controller, &node)?;
        for storage in &storages {
            if let Err(error) = worker.check(storage).await {
                failure = worker.failed(&error);
                continue 'nodes;
            }
        }
        return Ok(node);
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_movers_error_never_makes_the_client_try_another_controller() {
        let code = |code| failed("n1", &Error::new(code, "why")).kind();
        for unclear in [ErrorKind::Unavailable, ErrorKind::Unknown, ErrorKind::TimedOut] {
            assert_eq!(code(unclear), ErrorKind::Refused);
        }
        assert_eq!(
            (code(ErrorKind::NotFound), code(ErrorKind::Aborted)),
            (ErrorKind::NotFound, ErrorKind::Aborted)
        );
        let broken = tonic::Status::from_error(Box::new(std::io::Error::other("reset"))).into();
        assert_eq!(failed("n1", &broken).kind(), ErrorKind::Aborted);
    }
}
