//! Reduces the wake-up latency of time-critical threads.
//!
//! Guests keep a host's CPUs busy. Since Linux 6.6, a thread that wakes on a busy CPU waits until the running
//! thread has used up its slice, which lasts until the next scheduler tick: 4 ms at 250 Hz. A lease renewal, an
//! election or a migration's downtime passes through a dozen such threads in sequence, so these threads ask to run
//! immediately:
//!
//! | threads | scheduling |
//! |---|---|
//! | the fencer | real time, at its configured priority ([`be_on_time`]) |
//! | controllers, agents, and a VMM's control threads | [`be_prompt`] |
//! | vCPUs, devices, and long computations | normal |

use std::ffi::{c_int, c_long};
use std::io;

/// The real-time priority that [`be_prompt`] requests. It is below the fencer's default of 50, and below the kernel's
/// interrupt threads.
pub const PROMPT_PRIORITY: u8 = 10;

/// The shortest time slice that the kernel allows (`sched_setattr(2)`, `sched_runtime`).
const SLICE_NS: u64 = 100_000;

/// How a thread is scheduled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Policy {
    /// SCHED_RR or SCHED_FIFO.
    RealTime,
    Other,
}

/// Switches this thread to SCHED_RR at this priority, 1 to 99. Fails with EPERM without CAP_SYS_NICE or a sufficient
/// RLIMIT_RTPRIO. Threads and children that it starts do not inherit the policy.
pub fn be_on_time(priority: u8) -> io::Result<()> {
    let param = libc::sched_param { sched_priority: c_int::from(priority) };
    // SAFETY: 0 means the caller, and `param` lives until the call has returned.
    let answer =
        unsafe { libc::sched_setscheduler(0, libc::SCHED_RR | libc::SCHED_RESET_ON_FORK, &param) };
    match answer {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Lets this thread run as soon as it wakes, for short, latency-sensitive work. Threads and children that it starts
/// do not inherit this.
///
/// It uses real-time scheduling if that is permitted. Otherwise it requests short time slices, which need no
/// privilege: the kernel then runs the thread ahead of most others, without giving it more CPU time overall. Kernels
/// before 6.12 do not support them, and leave the thread unchanged.
pub fn be_prompt() {
    if be_on_time(PROMPT_PRIORITY).is_err() {
        // A failure only costs latency.
        let _as_before = take_short_slices();
    }
}

/// Returns this thread to normal scheduling, undoing [`be_prompt`].
pub fn be_ordinary() {
    let param = libc::sched_param { sched_priority: 0 };
    // SAFETY: 0 means the caller, and `param` lives until the call has returned. This needs no privilege.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_OTHER | libc::SCHED_RESET_ON_FORK, &param) };
}

/// Runs long background work under normal scheduling, and then calls [`be_prompt`] again.
pub fn at_leisure<T>(work: impl FnOnce() -> T) -> T {
    be_ordinary();
    let outcome = work();
    be_prompt();
    outcome
}

/// Asks the scheduler to give this thread time slices of [`SLICE_NS`], under `SCHED_OTHER`.
fn take_short_slices() -> io::Result<()> {
    // SAFETY: the call takes only integers and accesses no memory of ours; 0 means the caller, which exists.
    let nice = unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) };
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: libc::SCHED_OTHER as u32,
        sched_flags: libc::SCHED_FLAG_RESET_ON_FORK as u64,
        sched_nice: nice,
        sched_priority: 0,
        sched_runtime: SLICE_NS,
        sched_deadline: 0,
        sched_period: 0,
    };
    let (this_thread, no_flags): (c_long, c_long) = (0, 0);
    // SAFETY: the kernel reads `size` bytes of `attributes`, which lives until the call has returned.
    let answer =
        unsafe { libc::syscall(libc::SYS_sched_setattr, this_thread, &attributes, no_flags) };
    match answer {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// How this thread is scheduled.
pub fn policy() -> io::Result<Policy> {
    // SAFETY: the call takes only an integer and accesses no memory of ours.
    let answer = unsafe { libc::sched_getscheduler(0) };
    match answer & !libc::SCHED_RESET_ON_FORK {
        _ if answer < 0 => Err(io::Error::last_os_error()),
        libc::SCHED_RR | libc::SCHED_FIFO => Ok(Policy::RealTime),
        _ => Ok(Policy::Other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_policy_is_read_back() {
        std::thread::spawn(|| match be_on_time(1) {
            Ok(()) => assert_eq!(policy().unwrap(), Policy::RealTime),
            Err(error) => {
                assert_eq!(error.raw_os_error(), Some(libc::EPERM));
                assert_eq!(policy().unwrap(), Policy::Other);
            }
        })
        .join()
        .unwrap();
        assert_eq!(be_on_time(200).unwrap_err().raw_os_error(), Some(libc::EINVAL));
    }

    #[test]
    fn spawned_threads_do_not_inherit_the_priority() {
        let of_child = std::thread::spawn(|| {
            be_prompt();
            std::thread::spawn(policy).join().unwrap()
        });
        assert_eq!(of_child.join().unwrap().unwrap(), Policy::Other);
    }

    #[test]
    fn a_high_priority_thread_can_drop_its_priority_temporarily() {
        let policies = std::thread::spawn(|| {
            be_prompt();
            [policy(), at_leisure(policy), policy()].map(Result::unwrap)
        });
        let [before, meanwhile, after] = policies.join().unwrap();
        assert_eq!((meanwhile, after), (Policy::Other, before));
    }

    #[test]
    fn short_slices_need_no_privilege() {
        std::thread::spawn(take_short_slices).join().unwrap().unwrap();
    }
}
