//! Compiles and installs the system call filter (`seccomp(2)`).

mod allowed;
mod ioctls;

use std::collections::BTreeMap;
use std::io;

use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition,
    SeccompFilter, SeccompRule, TargetArch,
};

use crate::{JailError, Profile, during};

/// A condition on the low 32 bits of a system call's argument. For every argument that we check, the kernel ignores the
/// higher bits.
#[derive(Clone, Copy)]
struct Argument {
    index: u8,
    mask: u32,
    value: u32,
}

/// The allowed system calls. Each call has a list of alternatives, and is allowed if all conditions of one alternative
/// hold. A call with an empty list is always allowed.
#[derive(Default)]
struct AllowList(BTreeMap<i64, Vec<Vec<Argument>>>);

impl AllowList {
    fn always(&mut self, calls: &[i64]) {
        self.0.extend(calls.iter().map(|call| (*call, Vec::new())));
    }

    fn when(&mut self, call: i64, conditions: &[Argument]) {
        self.0.entry(call).or_default().push(conditions.to_vec());
    }

    fn compile(
        self,
        listed: SeccompAction,
        other: SeccompAction,
    ) -> Result<BpfProgram, BackendError> {
        let mut rules = BTreeMap::new();
        for (call, alternatives) in self.0 {
            rules.insert(call, alternatives.into_iter().map(rule).collect::<Result<Vec<_>, _>>()?);
        }
        SeccompFilter::new(rules, other, listed, TargetArch::x86_64)?.try_into()
    }
}

fn rule(conditions: Vec<Argument>) -> Result<SeccompRule, BackendError> {
    let conditions = conditions.into_iter().map(|Argument { index, mask, value }| {
        let operator = SeccompCmpOp::MaskedEq(mask.into());
        SeccompCondition::new(index, SeccompCmpArgLen::Dword, operator, value.into())
    });
    SeccompRule::new(conditions.collect::<Result<_, _>>()?)
}

/// The compiled programs of a profile.
pub struct Filter {
    programs: [BpfProgram; 2],
    only_logs: bool,
}

impl Filter {
    pub fn compile(profile: Profile) -> io::Result<Self> {
        let only_logs = cfg!(debug_assertions)
            && std::env::var_os("BELLWETHER_SECCOMP").is_some_and(|value| value == "log");
        let refusal = if only_logs { SeccompAction::Log } else { fail_with(libc::EPERM) };

        // Make `clone3` fail with ENOSYS, so that the C library falls back to `clone`. A filter can check the flags of
        // `clone`, but not those of `clone3`.
        let mut clone3 = AllowList::default();
        clone3.always(&[libc::SYS_clone3]);
        let clone3 = clone3.compile(fail_with(libc::ENOSYS), SeccompAction::Allow);
        let others = allowed::calls(profile).compile(SeccompAction::Allow, refusal);
        let programs = [clone3.map_err(io::Error::other)?, others.map_err(io::Error::other)?];
        Ok(Self { programs, only_logs })
    }

    /// Applies the filter to the calling thread. It does not allocate, so it can run between `fork` and `exec`.
    pub fn apply(&self) -> io::Result<()> {
        let apply = |program: &BpfProgram| seccompiler::apply_filter(program);
        self.programs.iter().try_for_each(apply).map_err(|_| io::Error::last_os_error())
    }
}

/// Installs the seccomp filter for the calling thread and the threads that it starts. Returns false if forbidden system
/// calls are only logged, not blocked.
pub fn install(profile: Profile) -> Result<bool, JailError> {
    Filter::compile(profile)
        .and_then(|filter| filter.apply().map(|()| !filter.only_logs))
        .map_err(during("install the seccomp filter"))
}

fn fail_with(errno: i32) -> SeccompAction {
    SeccompAction::Errno(errno.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::net::{TcpListener, UdpSocket};
    use std::os::fd::AsRawFd;
    use std::os::unix::net::{UnixDatagram, UnixStream};
    use std::process::Command;
    use std::thread;

    use super::*;

    /// Runs `body` on a new thread under the profile's filter, which needs no privilege and ends with the thread.
    fn filtered(profile: Profile, body: impl FnOnce() + Send + 'static) {
        let thread = thread::spawn(move || {
            assert!(install(profile).unwrap());
            body();
        });
        thread.join().unwrap();
    }

    #[track_caller]
    fn assert_refused<T>(outcome: io::Result<T>) {
        assert_eq!(outcome.err().and_then(|error| error.raw_os_error()), Some(libc::EPERM));
    }

    #[test]
    fn a_filtered_process_starts_threads_but_opens_and_runs_nothing() {
        for profile in [Profile::Vmm, Profile::Mover { network: None }] {
            filtered(profile, || {
                let (stream, _peer) = UnixStream::pair().unwrap();
                stream.set_nonblocking(true).unwrap();
                assert_refused(thread::spawn(|| File::open("/dev/null")).join().unwrap());
                assert_refused(UdpSocket::bind("127.0.0.1:0"));
                assert_refused(rustix::fs::ioctl_blksszget(&stream).map_err(io::Error::from));
                assert!(Command::new("true").status().is_err());
            });
        }
    }

    #[test]
    fn a_mover_with_network_neither_listens_nor_reaches_unix_sockets() {
        filtered(Profile::Mover { network: Some(443) }, || {
            File::open("/dev/null").unwrap();
            assert_refused(File::options().write(true).open("/dev/null"));
            assert_refused(TcpListener::bind("127.0.0.1:0"));
            assert_refused(UnixDatagram::unbound());
            assert_refused(UnixDatagram::pair());
        });
    }

    #[test]
    fn swtpm_has_no_sockets_processes_or_threads() {
        filtered(Profile::Swtpm, || {
            assert_refused(UdpSocket::bind("127.0.0.1:0"));
            assert_refused(UnixStream::pair());
            assert!(Command::new("true").status().is_err());
            assert!(thread::Builder::new().spawn(|| ()).is_err());
        });
    }

    #[test]
    fn only_a_mover_takes_its_own_locks() {
        fn lock(file: &File, command: libc::c_int) -> io::Result<()> {
            // A `flock` of all zeros requests a read lock on the whole file.
            let mut lock = libc::flock { l_type: 0, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
            // SAFETY: both commands take a pointer to a `flock`, which outlives the call.
            match unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) } {
                0 => Ok(()),
                _ => Err(io::Error::last_os_error()),
            }
        }
        for command in [libc::F_OFD_GETLK, libc::F_OFD_SETLK] {
            let [one, other] = [(); 2].map(|()| tempfile::tempfile().unwrap());
            filtered(Profile::Vmm, move || assert_refused(lock(&one, command)));
            filtered(Profile::Mover { network: None }, move || lock(&other, command).unwrap());
        }
    }
}
