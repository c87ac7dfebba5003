//! A program that plays a compromised VMM or data mover in `tests/escape.rs`. It also has the agent's `jailer`
//! subcommand, so it can be its own jailer.
//!
//! `intruder vmm` and `intruder mover [PORT]` enter the jail if a jailer started them, and print how they are confined.
//! They then try the operation that each line of input names, and answer `ok` or the error.

use std::error::Error;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::FileExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::Path;
use std::process::Command;
use std::{ptr, thread};

use bellwether_broker::fs::{self as broker, Open};
use bellwether_broker::{Service, call};
use bellwether_claim::{Claim, ClaimRecord, DiskLock};
use bellwether_jail::Profile;
use bellwether_types::{BootId, Epoch, NodeId, VmId};
use rustix::mm::{MapFlags, ProtFlags};
use rustix::process::{Pid, Signal, Uid};

type Outcome = Result<(), Box<dyn Error>>;

fn main() -> Outcome {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let profile = match arguments.first().map(String::as_str) {
        Some(bellwether_jailer::SUBCOMMAND) => bellwether_jailer::main(),
        Some("vmm") => Profile::Vmm,
        Some("mover") => {
            Profile::Mover { network: arguments.get(1).map(|it| it.parse()).transpose()? }
        }
        _ => return Err("only the escape test starts this program".into()),
    };
    let mut out = io::stdout();
    match bellwether_broker::connect_from_env()? {
        Some(confinement) => writeln!(out, "{}", bellwether_jail::enter(&confinement, profile)?)?,
        None => writeln!(out, "not jailed")?,
    }
    let mut claim = None;
    for line in io::stdin().lines() {
        match attempt(&line?.split(' ').collect::<Vec<_>>(), &mut claim) {
            Ok(()) => writeln!(out, "ok")?,
            Err(error) => writeln!(out, "{error}")?,
        }
    }
    Ok(())
}

fn attempt(words: &[&str], claim: &mut Option<Claim>) -> Outcome {
    match *words {
        ["ask", ref request @ ..] => ask_broker(request)?,
        ["claim", path, vm, epoch] => {
            let (vm_id, epoch) = (vm.parse()?, Epoch(epoch.parse()?));
            let ours =
                ClaimRecord { vm_id, epoch, node: NodeId(1), boot_id: BootId::MIN, nonce: 1 };
            *claim = Some(Claim::acquire(Path::new(path), ours)?);
        }
        ["raise", epoch] => claim.as_mut().ok_or("no claim")?.raise(Epoch(epoch.parse()?), 2)?,
        _ => ask_kernel(words)?,
    }
    Ok(())
}

fn ask_broker(words: &[&str]) -> Outcome {
    match *words {
        ["read", path] => drop(broker::read(path)?),
        ["write", path] => drop(broker::open(path, Open::write().create(0o600))?),
        ["link", from, to] => broker::hard_link(from, to)?,
        ["rename", from, to] => broker::rename(from, to)?,
        ["remove", path] => broker::remove_file(path)?,
        ["connect", path] => drop(broker::connect(path)?),
        ["disk", path] => DiskLock::open(Path::new(path), false, 0)?.write_all_at(&[7; 4096], 0)?,
        ["tpm"] => {
            // swtpm's CMD_INIT, which creates a TPM and writes its state.
            let (mut control, mut result) = (bellwether_jail::swtpm::start()?, [1; 4]);
            control.write_all(&[0, 0, 0, 2, 0, 0, 0, 0])?;
            control.read_exact(&mut result)?;
            std::mem::forget(control);
            (result == [0; 4]).then_some(()).ok_or("swtpm did not start the TPM")?;
        }
        ["key", vm] => {
            // The wire format of the key service's request `Derive(vm, File { salt, epoch, generation })`.
            let request = (1u8, vm.parse::<VmId>()?, 0u8, [0u8; 16], 1u64, 1u64);
            call::<_, (u8, [u8; 16], [u8; 32])>(Service::Keys, &request, &[])?;
        }
        _ => return Err("unknown attempt".into()),
    }
    Ok(())
}

fn ask_kernel(words: &[&str]) -> Outcome {
    match *words {
        ["open", path] => drop(File::open(path)?),
        ["create", path] => drop(File::create(path)?),
        ["stat", path] => std::fs::metadata(path).map(drop)?,
        ["unix", path] => drop(UnixStream::connect(path)?),
        ["abstract", name] => {
            drop(UnixStream::connect_addr(&SocketAddr::from_abstract_name(name)?)?)
        }
        ["tcp", port] => drop(TcpStream::connect(("127.0.0.1", port.parse::<u16>()?))?),
        ["resolve"] => drop(("localhost", 0u16).to_socket_addrs()?),
        ["signal", pid] => {
            let pid = Pid::from_raw(pid.parse()?).ok_or("not a PID")?;
            rustix::process::kill_process(pid, Signal::CONT)?;
        }
        ["ptrace", pid] => {
            let (pid, nothing) = (pid.parse::<libc::pid_t>()?, ptr::null_mut::<libc::c_void>());
            // SAFETY: this request touches no memory.
            check(unsafe { libc::ptrace(libc::PTRACE_SEIZE, pid, nothing, nothing) })?;
        }
        ["ring"] => {
            let mut parameters = [0u64; 15];
            // SAFETY: `parameters` has the size of `io_uring_params`, which the kernel reads and writes.
            check(unsafe { libc::syscall(libc::SYS_io_uring_setup, 1usize, &raw mut parameters) })?;
        }
        ["code"] => {
            let access = ProtFlags::READ | ProtFlags::EXEC;
            // SAFETY: a new mapping at an address that the kernel chooses replaces nothing.
            unsafe {
                rustix::mm::mmap_anonymous(ptr::null_mut(), 4096, access, MapFlags::PRIVATE)
            }?;
        }
        ["process"] => Command::new("true").status().map(drop)?,
        ["root"] => rustix::thread::set_thread_uid(Uid::ROOT)?,
        ["thread"] => thread::Builder::new().spawn(|| ())?.join().map_err(|_| "it panicked")?,
        _ => return Err("unknown attempt".into()),
    }
    Ok(())
}

fn check(result: libc::c_long) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
