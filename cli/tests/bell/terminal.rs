//! Tests `bell` on a pseudo-terminal whose master side the test controls.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::process::{Child, Stdio};

use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, Termios, Winsize, tcgetattr, tcsetwinsize};

use crate::support::{Behaviour, Lab};

pub struct Terminal {
    /// The operator's side of the terminal.
    person: File,
    /// The command's side of the pseudo-terminal. It is kept open so that the test can inspect the termios settings.
    device: File,
    seen: String,
}

impl Terminal {
    pub fn new() -> Self {
        let person = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        grantpt(&person).unwrap();
        unlockpt(&person).unwrap();
        let name = ptsname(&person, Vec::new()).unwrap().into_string().unwrap();
        let device = OpenOptions::new().read(true).write(true).open(name).unwrap();
        let size = Winsize { ws_row: 24, ws_col: 80, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&device, size).unwrap();
        Self { person: File::from(person), device, seen: String::new() }
    }

    pub fn start(&self, lab: &Lab, line: &str) -> Child {
        let end = || Stdio::from(self.device.try_clone().unwrap());
        lab.command(line).stdin(end()).stdout(end()).stderr(end()).spawn().unwrap()
    }

    /// Reads until the text has appeared. If it never does, the test runner's timeout ends the test.
    pub fn expect(&mut self, text: &str) {
        let mut buffer = [0; 1024];
        while !self.seen.contains(text) {
            let length = self.person.read(&mut buffer).unwrap();
            self.seen.push_str(&String::from_utf8_lossy(&buffer[..length]));
        }
    }

    pub fn type_keys(&mut self, keys: &[u8]) {
        self.person.write_all(keys).unwrap();
    }

    fn modes(&self) -> Termios {
        tcgetattr(self.device.as_fd()).unwrap()
    }

    fn is_raw(&self) -> bool {
        !self
            .modes()
            .local_modes
            .intersects(LocalModes::ICANON | LocalModes::ECHO | LocalModes::ISIG)
    }
}

#[test]
fn console_uses_raw_mode_and_restores_the_terminal_on_exit() {
    let (lab, _) = Lab::with(Behaviour::Serve);
    let mut terminal = Terminal::new();
    let before = terminal.modes();
    let mut bell = terminal.start(&lab, "vm console web-1");
    terminal.expect("tick 2");
    assert!(terminal.is_raw());
    terminal.type_keys(b"\x03echoed by the guest");
    terminal.expect("\x03echoed by the guest");
    terminal.type_keys(b"\x1d");
    assert_eq!(bell.wait().unwrap().code(), Some(0));
    assert!(!terminal.is_raw());
    assert_eq!(format!("{before:?}"), format!("{:?}", terminal.modes()));
}

#[test]
fn console_prints_a_newline_if_it_exits_in_the_middle_of_a_line() {
    let (lab, _) = Lab::with(Behaviour::Serve);
    let mut terminal = Terminal::new();
    let mut bell = terminal.start(&lab, "vm console web-1 --until tick");
    terminal.expect("tick\r\n");
    assert_eq!(bell.wait().unwrap().code(), Some(0));
}

#[test]
fn a_signal_leaves_the_terminal_as_it_was() {
    let (lab, _) = Lab::with(Behaviour::Serve);
    let mut terminal = Terminal::new();
    let mut bell = terminal.start(&lab, "vm console web-1");
    terminal.expect("tick 2");
    assert!(terminal.is_raw());
    let pid = rustix::process::Pid::from_child(&bell);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    assert_eq!(bell.wait().unwrap().code(), Some(6));
    assert!(!terminal.is_raw());
}

#[test]
fn a_node_is_declared_dead_only_by_typing_its_name() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    for (typed, code) in [("yes\n", 2), ("n1\n", 0)] {
        let mut terminal = Terminal::new();
        let mut bell = terminal.start(&lab, "node confirm-down 1");
        terminal.expect("Type the node's name (n1)");
        assert!(terminal.seen.contains("\x1b[1mYou are confirming that node n1 is powered off"));
        assert!(terminal.seen.contains("(web-1)"), "the VMs at stake: {}", terminal.seen);
        terminal.type_keys(typed.as_bytes());
        assert_eq!(bell.wait().unwrap().code(), Some(code));
    }
    assert_eq!(*calls.lock(), ["node 1", "node 1", "confirm n1"]);
}

#[test]
fn a_vm_is_reverted_only_if_the_operator_confirms() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    for (typed, code) in [("\n", 2), ("y\n", 0)] {
        let mut terminal = Terminal::new();
        let mut bell = terminal.start(&lab, "vm checkpoint restore idle before");
        terminal.expect("[y/N]");
        let question = "Revert VM idle to checkpoint before, taken 1970-01-01 00:00:00?";
        assert!(terminal.seen.contains(question), "{}", terminal.seen);
        terminal.type_keys(typed.as_bytes());
        assert_eq!(bell.wait().unwrap().code(), Some(code));
    }
    let reverts = calls.lock().iter().filter(|call| call.starts_with("back")).count();
    assert_eq!(reverts, 1);
}

#[test]
fn task_progress_is_redrawn_at_a_terminal_and_the_result_stays() {
    let (lab, _) = Lab::with(Behaviour::Serve);
    let mut terminal = Terminal::new();
    let mut bell = terminal.start(&lab, "vm migrate web-1");
    terminal.expect("downtime 18.2 ms");
    assert_eq!(bell.wait().unwrap().code(), Some(0));
    assert!(!terminal.seen.contains("task 12 migrate"), "plain lines are for logs");
}

#[test]
fn a_watched_list_is_redrawn_at_a_terminal() {
    let (lab, _) = Lab::with(Behaviour::ServeAll);
    let mut terminal = Terminal::new();
    let mut bell = terminal.start(&lab, "vm list --watch");
    terminal.expect("stopped");
    bell.kill().unwrap();
    bell.wait().unwrap();
    assert_eq!(terminal.seen.matches("\x1b[H\x1b[2JNAME").count(), 2, "{}", terminal.seen);
}

#[test]
fn several_vms_are_confirmed_with_one_question() {
    let (lab, _) = Lab::with(Behaviour::ServeAll);
    let mut terminal = Terminal::new();
    let mut bell = terminal.start(&lab, "vm delete --tag tier --delete-disks");
    terminal.expect(
        "Delete 2 VMs (shop, web-1)? All checkpoints will be deleted. These disks and all their data will be deleted: root. [y/N]",
    );
    terminal.type_keys(b"y\n");
    terminal.expect("VM web-1 deleted");
    assert_eq!(bell.wait().unwrap().code(), Some(0));
}

#[test]
fn removals_ask_on_a_terminal_and_nowhere_else() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    for line in [
        "node remove n1",
        "cluster remove-controller n1",
        "site remove west",
        "replication points web --delete 4",
    ] {
        let mut terminal = Terminal::new();
        let mut bell = terminal.start(&lab, line);
        terminal.expect("[y/N]");
        terminal.type_keys(b"n\n");
        assert_eq!(bell.wait().unwrap().code(), Some(2), "{line}");
    }
    assert!(calls.lock().is_empty());
    assert_eq!(lab.bell("node remove n1").code, 0);
    let terminal = Terminal::new();
    assert_eq!(terminal.start(&lab, "node remove n1 --yes").wait().unwrap().code(), Some(0));
}
