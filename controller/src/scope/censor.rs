//! Removes from replies and errors what a caller is not to know: a VM's secrets, nodes, host paths, and other
//! pools' VMs.
//!
//! Reasons, logs and events are stored as finished sentences, so names are found in their text.

use std::cell::OnceCell;
use std::collections::HashSet;
use std::path::Path;

use bellwether_core::State;
use bellwether_core::access::auth::Permission;
use bellwether_core::storage::catalog::VolumeKind;
use bellwether_proto::v1;
use tonic::{Code, Status};

use super::{Scope, paths};

/// What follows one of these phrases describes the nodes and their load.
const PLACEMENT_DETAILS: [&str; 2] =
    ["no node is eligible", "the cluster reserves failover capacity"];
/// Only the explanation of why a node was chosen has this.
const CHOICE: &str = " vCPUs free.";
/// A word is taken for the name of a VM only after one of these, since a VM can be named like any word.
const BEFORE_VM: [&str; 5] = ["VM ", LIST_OF_VMS, "vm start ", "vm show ", "vm discard "];
const LIST_OF_VMS: &str = "dependency of ";
/// An event with this phrase goes on to a cause, which can describe controllers, repositories and other sites.
const NOT_READY: &str = " is not ready to ";
const HIDDEN: &str = "(hidden)";

impl Scope {
    pub fn sees_nodes(&self) -> bool {
        self.sees("") || self.rights.has(Permission::ClusterView)
    }

    pub fn censor_vm(&self, state: &State, mut vm: v1::Vm) -> v1::Vm {
        if !self.has(Permission::VmEdit, &vm.pool) {
            vm.values.clear();
            vm.guest.iter_mut().for_each(|guest| guest.values.clear());
            vm.spec.iter_mut().chain(&mut vm.next_spec).for_each(|spec| spec.oem_strings.clear());
            for checkpoint in &mut vm.checkpoints {
                checkpoint.restore_changes.retain(|line| !line.starts_with("OEM strings"));
            }
        }
        if !self.sees("") {
            if let Some(rules) = &mut vm.rules {
                rules.start_after.retain(|name| !self.hides_vm(state, name));
            }
            vm.reason = self.censor(state, &vm.reason, "");
            vm.pending = self.censor(state, &vm.pending, "");
            for line in vm.checkpoints.iter_mut().flat_map(|it| &mut it.restore_changes) {
                *line = self.without_paths(state, line);
            }
        }
        if !self.sees_nodes() {
            vm.node.clear();
        }
        vm
    }

    pub fn censoring<'a>(&'a self, state: &'a State) -> Censor<'a> {
        Censor { scope: self, state, nodes: OnceCell::new() }
    }

    pub fn censor_error(&self, state: &State, status: Status) -> Status {
        if self.sees("") {
            return status;
        }
        // These repeat the caller's own words, and must read the same whether or not those name something hidden.
        let is_echo = matches!(
            status.code(),
            Code::NotFound | Code::AlreadyExists | Code::InvalidArgument | Code::PermissionDenied
        );
        let text = match is_echo {
            true => self.without_paths(state, status.message()),
            false => self.censor(state, status.message(), ""),
        };
        Status::with_metadata(status.code(), text, status.metadata().clone())
    }

    /// [`Censor::text`] for a single text.
    pub fn censor(&self, state: &State, text: &str, subject: &str) -> String {
        self.censoring(state).text(text, subject)
    }

    /// Names the managed disks and images that the caller sees, and hides every other path.
    fn without_paths(&self, state: &State, text: &str) -> String {
        if self.may_use_host_paths() {
            return text.to_owned();
        }
        paths::replace(text, |path| {
            let named = state.volume_at(Path::new(path)).filter(|it| {
                matches!(it.kind, VolumeKind::Disk | VolumeKind::Image)
                    && self.sees_volume(state, it)
            });
            named.map_or(HIDDEN, |volume| volume.name.as_str())
        })
    }

    fn hides_vm(&self, state: &State, name: &str) -> bool {
        state.find_vm(name).is_some_and(|vm| !self.sees(&vm.profile.pool))
    }
}

/// Censors any number of texts for one caller.
pub struct Censor<'a> {
    scope: &'a Scope,
    state: &'a State,
    /// The names of the nodes, gathered when they are first needed.
    nodes: OnceCell<HashSet<&'a str>>,
}

impl Censor<'_> {
    pub fn task(&self, mut task: v1::Task) -> v1::Task {
        for text in task.log.iter_mut().map(|line| &mut line.text).chain([&mut task.error]) {
            *text = self.text(text, &task.vm_name);
        }
        task.subject = self.text(&task.subject, "");
        task.activity = self.text(&task.activity, "");
        if !self.scope.sees_nodes() {
            (task.source, task.destination) = (String::new(), String::new());
        }
        task
    }

    pub fn event(&self, event: v1::Event) -> v1::Event {
        let text = if self.scope.sees("") { &event.text } else { without_cause(&event.text) };
        let text = self.text(text, &event.vm);
        let node = if self.scope.sees_nodes() { event.node } else { String::new() };
        v1::Event { text, node, ..event }
    }

    /// `subject` is the name that the text's own VM had, which another VM may have by now.
    pub fn text(&self, text: &str, subject: &str) -> String {
        if self.scope.sees("") {
            return text.to_owned();
        }
        let text = if self.scope.sees_nodes() { text } else { without_placement(text) };
        let text = self.scope.without_paths(self.state, text);
        let mut rest = text.as_str();
        let (mut shown, mut is_in_list) = (String::new(), false);
        let is_in_name = |it: char| it.is_ascii_alphanumeric() || it == '-';
        while let Some(start) = rest.find(is_in_name) {
            let (gap, from_word) = rest.split_at(start);
            let len = from_word.find(|it| !is_in_name(it)).unwrap_or(from_word.len());
            let (word, after) = from_word.split_at(len);
            shown.push_str(gap);
            is_in_list = (is_in_list && gap == ", ") || shown.ends_with(LIST_OF_VMS);
            let is_hidden = match is_in_list || BEFORE_VM.iter().any(|it| shown.ends_with(it)) {
                true => word != subject && self.scope.hides_vm(self.state, word),
                false => self.hides_node(word),
            };
            shown.push_str(if is_hidden { HIDDEN } else { word });
            rest = after;
        }
        shown + rest
    }

    fn hides_node(&self, name: &str) -> bool {
        let state = self.state;
        let names = move || state.nodes.values().map(|node| node.name.as_str()).collect();
        !self.scope.sees_nodes() && self.nodes.get_or_init(names).contains(name)
    }
}

fn without_cause(event: &str) -> &str {
    event.split_once(": ").filter(|(what, _)| what.contains(NOT_READY)).map_or(event, |it| it.0)
}

fn without_placement(text: &str) -> &str {
    let ends =
        PLACEMENT_DETAILS.iter().filter_map(|phrase| Some(text.find(phrase)? + phrase.len()));
    match ends.min() {
        Some(end) => &text[..end],
        None if text.contains(CHOICE) => "a node with enough free capacity was found",
        None => text,
    }
}
