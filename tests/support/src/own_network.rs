//! Runs a test in a private network namespace, in which it may create interfaces.

use std::os::unix::process::CommandExt;
use std::process::Command;

const INSIDE: &str = "BELLWETHER_TEST_OWN_NETWORK";

/// Runs the test `name` again in a new process with its own network namespace, which has the bridge br0.
pub fn in_a_network_of_its_own(name: &str, body: impl FnOnce()) {
    if is_in_a_network_of_its_own() {
        add_bridge();
        return body();
    }
    // The harness matches `name` as a substring, so no test's name may be part of another's.
    run(this_program_inside().args([name, "--nocapture", "--include-ignored"]));
}

/// Restarts the whole program, with the same arguments, in a network namespace of its own.
pub fn move_to_a_network_of_its_own() {
    // The variable holds the ID of the process that has entered its namespace. A child inherits the variable but has
    // another ID, so it still gets a namespace of its own.
    let id = std::process::id().to_string();
    if std::env::var(INSIDE).as_ref() != Ok(&id) {
        let error = this_program_inside().env(INSIDE, id).args(std::env::args_os().skip(1)).exec();
        panic!("start unshare: {error}");
    }
    add_bridge();
}

pub fn is_in_a_network_of_its_own() -> bool {
    std::env::var_os(INSIDE).is_some()
}

fn this_program_inside() -> Command {
    let mut inside = Command::new("unshare");
    inside.args(["--map-root-user", "--mount", "--net"]).arg(std::env::current_exe().unwrap());
    inside.env(INSIDE, "1");
    inside
}

fn add_bridge() {
    // Mount sysfs again, because the old mount shows the interfaces of the previous network namespace.
    run(Command::new("mount").args(["-t", "sysfs", "none", "/sys"]));
    for words in ["add br0 type bridge forward_delay 0 mcast_snooping 0", "set br0 up"] {
        run(Command::new("ip").arg("link").args(words.split(' ')));
    }
    run(Command::new("ip").args(["addr", "add", "10.9.0.1/24", "brd", "+", "dev", "br0"]));
}

pub fn run(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}
