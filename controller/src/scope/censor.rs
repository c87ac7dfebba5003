//! Removes from replies and errors what a caller is not to know: a VM's secrets, nodes, host paths, and other pools'
//! VMs.
//!
//! The caller's rights and the state alone decide which names are hidden. Reasons, logs and events are stored as
//! finished sentences, so those names then have to be found in the text. [`bellwether_core::legacy`] has the fixed
//! phrases that locate a name within a sentence.

use std::cell::OnceCell;
use std::collections::HashSet;
use std::path::Path;

use bellwether_core::State;
use bellwether_core::access::auth::Permission;
use bellwether_core::incidents::Incident;
use bellwether_core::legacy::{precedes_vm, precedes_vm_list, without_placement};
use bellwether_core::storage::catalog::VolumeKind;
use bellwether_member::support::HIDDEN;
use bellwether_proto::v1;

use super::{Scope, paths};
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};

/// Returns `error` without what the caller may not see in the present state.
pub fn censored(controller: &Controller, scope: &Scope, error: Error) -> Error {
    scope.censor_error(&controller.state(), error)
}

impl Scope {
    pub fn sees_nodes(&self) -> bool {
        self.sees("") || self.rights.has(Permission::ClusterView)
    }

    pub fn censor_vm(&self, state: &State, mut vm: v1::Vm) -> v1::Vm {
        if !self.has(Permission::VmEdit, &vm.pool) {
            vm.values.clear();
            vm.monitor.iter_mut().for_each(|it| it.command = Some(HIDDEN.into()));
            vm.guest.iter_mut().for_each(|guest| guest.values.clear());
            vm.spec.iter_mut().chain(&mut vm.next_spec).for_each(|spec| spec.oem_strings.clear());
            for shown in vm.checkpoints.iter_mut().filter(|it| !it.disks_only) {
                shown.restore_changes =
                    public_changes(state, &vm.id, &shown.name).unwrap_or_default();
            }
        }
        if !self.sees("") {
            if let Some(rules) = &mut vm.rules {
                rules.start_after.retain(|name| !self.hides_vm(state, name));
            }
            vm.reason = self.censor(state, &vm.reason, "");
            vm.pending = self.censor(state, &vm.pending, "");
            vm.standby.iter_mut().for_each(|it| it.reason = self.censor(state, &it.reason, ""));
            for line in vm.checkpoints.iter_mut().flat_map(|it| &mut it.restore_changes) {
                *line = self.without_paths(state, line);
            }
        }
        if !self.sees_nodes() {
            vm.node.clear();
            vm.standby.iter_mut().for_each(|it| it.node.clear());
        }
        vm
    }

    pub fn censoring<'a>(&'a self, state: &'a State) -> Censor<'a> {
        Censor { scope: self, state, nodes: OnceCell::new() }
    }

    pub fn censor_error(&self, state: &State, error: Error) -> Error {
        if self.sees("") {
            return error;
        }
        // In an error that echoes the caller's own input, hide the paths but no names. Hiding a name would reveal to
        // the caller that it belongs to something that they may not see.
        let is_echo = matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::AlreadyExists | ErrorKind::Invalid | ErrorKind::Denied
        );
        let text = if is_echo {
            self.without_paths(state, error.message())
        } else {
            self.censor(state, error.message(), "")
        };
        error.with_message(text)
    }

    /// Returns `text` with everything removed that the caller may not see. To censor many texts, reuse one [`Censor`]
    /// instead.
    pub fn censor(&self, state: &State, text: &str, subject: &str) -> String {
        self.censoring(state).text(text, subject)
    }

    /// Replaces each path in the text. A managed disk or image that the caller may see is shown by its name, and every
    /// other path is hidden.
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

/// Removes from texts what one caller may not see, such as the names of nodes. It can be reused for many texts.
pub struct Censor<'a> {
    scope: &'a Scope,
    state: &'a State,
    /// The names of the nodes, gathered when they are first needed.
    nodes: OnceCell<HashSet<&'a str>>,
}

impl Censor<'_> {
    pub fn task(&self, mut task: v1::Task) -> v1::Task {
        let log = task.log.iter_mut().map(|line| &mut line.text);
        for text in log.chain(&mut task.results).chain([&mut task.error, &mut task.wait_reason]) {
            *text = self.text(text, &task.vm_name);
        }
        task.warning = self.text(&task.warning, &task.vm_name);
        task.subject = self.text(&task.subject, "");
        task.activity = self.text(&task.activity, "");
        if !self.scope.sees_nodes() {
            (task.source, task.destination) = (String::new(), String::new());
        }
        task
    }

    pub fn event(&self, event: v1::Event) -> v1::Event {
        let stored = if self.scope.sees("") { None } else { self.state.find_event(event.seq) };
        let text = stored.and_then(|it| it.summary.as_ref()).unwrap_or(&event.text);
        let text = self.text(text, &event.vm);
        let node = if self.scope.sees_nodes() { event.node } else { String::new() };
        let incident = if self.sees_incident(event.incident) { event.incident } else { 0 };
        v1::Event { text, node, incident, ..event }
    }

    fn sees_incident(&self, id: u64) -> bool {
        let sees_a_vm = |it: &Incident| it.vms.values().any(|vm| self.scope.sees(&vm.pool));
        self.scope.sees_nodes() || self.state.incidents.get(id).is_some_and(sees_a_vm)
    }

    /// Hides the nodes, host paths and VMs in `text` that the caller may not see. If the text is about a VM, `subject`
    /// is that VM's name when the text was written. That name is kept, although another VM may have it by now.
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
            is_in_list = (is_in_list && gap == ", ") || precedes_vm_list(&shown);
            let is_hidden = if is_in_list || precedes_vm(&shown) {
                word != subject && self.scope.hides_vm(self.state, word)
            } else {
                self.hides_node(word)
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

/// Describes the changes that restoring a checkpoint would make, without secrets.
fn public_changes(state: &State, vm: &str, checkpoint: &str) -> Option<Vec<String>> {
    let vm = state.find_vm(vm)?;
    let taken = vm.checkpoints.iter().find(|it| it.name == checkpoint)?.taken.as_ref()?;
    Some(state.public_revert_changes(vm, taken))
}
