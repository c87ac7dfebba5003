//! The system calls of the VMM and the data mover, with those of the C library, `std`, rustix and tokio.
//!
//! `io_uring_setup` and `io_uring_register` must stay out: a ring's operations bypass this filter, so a VMM may use
//! only the restricted rings that it created before entering the jail.

use std::ffi::c_int;

use super::{AllowList, Argument, ioctls};
use crate::Profile;

/// rustix reads the page size and the vDSO's address this way.
const PR_GET_AUXV: c_int = 0x4155_5856;

const MEMORY: &[i64] = &[libc::SYS_brk, libc::SYS_madvise, libc::SYS_mremap, libc::SYS_munmap];

/// The calls for threads and signals. `tgkill` reaches only this process, the only one in its PID namespace.
const THREADS: &[i64] = &[
    libc::SYS_clone3, // Answered by the other filter.
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_futex,
    libc::SYS_getpid,
    libc::SYS_getpriority,
    libc::SYS_gettid,
    libc::SYS_restart_syscall,
    libc::SYS_rseq,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sched_getaffinity,
    libc::SYS_sched_yield,
    libc::SYS_set_robust_list,
    libc::SYS_sigaltstack,
    libc::SYS_tgkill,
];

const WAITING: &[i64] = &[
    libc::SYS_clock_getres,
    libc::SYS_clock_gettime,
    libc::SYS_clock_nanosleep,
    libc::SYS_epoll_create1,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_pwait2,
    libc::SYS_epoll_wait,
    libc::SYS_eventfd2,
    libc::SYS_gettimeofday,
    libc::SYS_nanosleep,
    libc::SYS_poll,
    libc::SYS_ppoll,
    libc::SYS_time,
];

/// The calls on open descriptors. `statx` and `newfstatat` also accept paths, but are allowed because libraries use
/// them for `fstat`. Paths reveal nothing, because the jail's root is empty.
const DESCRIPTORS: &[i64] = &[
    libc::SYS_close,
    libc::SYS_copy_file_range,
    libc::SYS_dup,
    libc::SYS_fadvise64,
    libc::SYS_fallocate,
    libc::SYS_fdatasync,
    libc::SYS_fstat,
    libc::SYS_fstatfs,
    libc::SYS_fsync,
    libc::SYS_ftruncate,
    libc::SYS_getpeername,
    libc::SYS_getsockname,
    libc::SYS_getsockopt,
    libc::SYS_lseek,
    libc::SYS_newfstatat,
    libc::SYS_pipe2,
    libc::SYS_pread64,
    libc::SYS_preadv,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_read,
    libc::SYS_readv,
    libc::SYS_recvfrom,
    libc::SYS_recvmsg,
    libc::SYS_shutdown,
    libc::SYS_statx,
    libc::SYS_write,
    libc::SYS_writev,
];

const QUERIES: &[i64] = &[
    libc::SYS_getcwd,
    libc::SYS_getegid,
    libc::SYS_geteuid,
    libc::SYS_getgid,
    libc::SYS_getrandom,
    libc::SYS_getuid,
    libc::SYS_sysinfo,
    libc::SYS_uname,
];

const VMM: &[i64] = &[
    libc::SYS_accept4,
    libc::SYS_io_uring_enter,
    libc::SYS_memfd_create,
    libc::SYS_mincore,
    libc::SYS_sched_getscheduler,
    libc::SYS_sched_setattr,
    libc::SYS_sched_setscheduler,
    libc::SYS_timerfd_create,
    libc::SYS_timerfd_settime,
];

/// The calls that starting a dynamically linked program needs.
const LOADER: &[i64] = &[
    libc::SYS_access,
    libc::SYS_arch_prctl,
    libc::SYS_execve,
    libc::SYS_openat,
    libc::SYS_set_tid_address,
];

/// The additional calls that `qemu-img`, `prlimit` and their parent need. Signals stay within the PID namespace.
const CONVERTER: &[i64] = &[
    libc::SYS_dup2,
    libc::SYS_kill,
    libc::SYS_prlimit64,
    libc::SYS_readlink,
    libc::SYS_signalfd4,
    libc::SYS_wait4,
];

/// The additional calls that swtpm needs. swtpm also installs a seccomp filter of its own.
const SWTPM: &[i64] = &[
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_futex,
    libc::SYS_getpid,
    libc::SYS_gettid,
    libc::SYS_msync,
    libc::SYS_restart_syscall,
    libc::SYS_rseq,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_seccomp,
    libc::SYS_set_robust_list,
    libc::SYS_umask,
];

const FCNTLS: [c_int; 6] = [
    libc::F_GETFD,
    libc::F_SETFD,
    libc::F_GETFL,
    libc::F_SETFL,
    libc::F_DUPFD_CLOEXEC,
    libc::F_ADD_SEALS,
];

pub fn calls(profile: Profile) -> AllowList {
    let mut list = AllowList::default();
    for calls in [MEMORY, WAITING, DESCRIPTORS, QUERIES] {
        list.always(calls);
    }
    if profile != Profile::Swtpm {
        list.always(THREADS);
        add_process(&mut list);
        add_connected_sockets(&mut list);
    }
    for command in FCNTLS {
        list.when(libc::SYS_fcntl, &[is(1, command)]);
    }
    for request in ioctls::requests(profile) {
        list.when(libc::SYS_ioctl, &[masked(1, 0xffff, request.into())]);
    }
    match profile {
        Profile::Vmm => list.always(VMM),
        Profile::Swtpm => add_swtpm(&mut list),
        Profile::Mover { .. } | Profile::Downloader | Profile::Converter => {
            // A mover can accept connections only on a socket from before the jail, as it does for libguestfs.
            list.always(&[libc::SYS_accept4, libc::SYS_setpriority]);
            // These profiles may lock files themselves. A VMM may not, because its jailer takes its locks.
            for command in [libc::F_OFD_GETLK, libc::F_OFD_SETLK] {
                list.when(libc::SYS_fcntl, &[is(1, command)]);
            }
        }
    }
    if profile.has_network() {
        add_network(&mut list);
    }
    if profile == Profile::Converter {
        add_converter(&mut list);
    }
    list
}

/// Allows child processes, but no namespaces. Only files may be mapped as executable memory, and never for writing.
fn add_converter(list: &mut AllowList) {
    list.always(LOADER);
    list.always(CONVERTER);
    let as_vfork = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
    list.when(libc::SYS_clone, &[is(0, as_vfork)]);
    list.when(libc::SYS_mmap, &[masked(2, libc::PROT_WRITE, 0), masked(3, libc::MAP_ANONYMOUS, 0)]);
}

/// Allows swtpm's calls: no threads, processes or sockets. Only files may be mapped as executable memory, and never for
/// writing.
fn add_swtpm(list: &mut AllowList) {
    list.always(LOADER);
    list.always(SWTPM);
    for call in [libc::SYS_mmap, libc::SYS_mprotect] {
        list.when(call, &[masked(2, libc::PROT_EXEC, 0)]);
    }
    list.when(libc::SYS_mmap, &[masked(2, libc::PROT_WRITE, 0), masked(3, libc::MAP_ANONYMOUS, 0)]);
    list.when(libc::SYS_prctl, &[is(0, libc::PR_SET_NO_NEW_PRIVS)]);
    // Newer versions of swtpm lock their state file, and set its mode.
    list.when(libc::SYS_fcntl, &[is(1, libc::F_SETLK)]);
    list.always(&[libc::SYS_fchmod]);
}

/// Allows threads, but no processes, namespaces or new executable memory.
fn add_process(list: &mut AllowList) {
    let thread = libc::CLONE_VM | libc::CLONE_SIGHAND | libc::CLONE_THREAD;
    let optional = libc::CLONE_FS
        | libc::CLONE_FILES
        | libc::CLONE_SYSVSEM
        | libc::CLONE_SETTLS
        | libc::CLONE_PARENT_SETTID
        | libc::CLONE_CHILD_CLEARTID;
    list.when(libc::SYS_clone, &[masked(0, !optional, thread)]);
    for call in [libc::SYS_mmap, libc::SYS_mprotect] {
        list.when(call, &[masked(2, libc::PROT_EXEC, 0)]);
    }
    for option in [libc::PR_SET_NAME, libc::PR_GET_NAME, PR_GET_AUXV] {
        list.when(libc::SYS_prctl, &[is(0, option)]);
    }
}

fn add_connected_sockets(list: &mut AllowList) {
    // Datagram socket pairs are not allowed, because one end could send to any address.
    for kind in [libc::SOCK_STREAM, libc::SOCK_SEQPACKET] {
        list.when(libc::SYS_socketpair, &[is(0, libc::AF_UNIX), socket_type(kind)]);
    }
    list.when(libc::SYS_sendto, &[no_fast_open(3)]);
    list.when(libc::SYS_sendmsg, &[no_fast_open(2)]);
    for option in [libc::SO_RCVTIMEO, libc::SO_SNDTIMEO, libc::SO_RCVBUF, libc::SO_SNDBUF] {
        list.when(libc::SYS_setsockopt, &[is(1, libc::SOL_SOCKET), is(2, option)]);
    }
}

/// Allows outgoing TCP, the resolver's UDP, and reading the resolver's files and the CA certificates.
fn add_network(list: &mut AllowList) {
    list.always(&[libc::SYS_connect, libc::SYS_getdents64]);
    list.when(libc::SYS_openat, &[masked(2, libc::O_ACCMODE | libc::O_CREAT, libc::O_RDONLY)]);
    list.when(libc::SYS_sendmmsg, &[no_fast_open(3)]);
    // Other stream protocols, such as MPTCP, are not allowed, because Landlock does not restrict their ports.
    let kinds = [
        (libc::SOCK_STREAM, 0),
        (libc::SOCK_STREAM, libc::IPPROTO_TCP),
        (libc::SOCK_DGRAM, 0),
        (libc::SOCK_DGRAM, libc::IPPROTO_UDP),
    ];
    for family in [libc::AF_INET, libc::AF_INET6] {
        for (kind, protocol) in kinds {
            list.when(libc::SYS_socket, &[is(0, family), socket_type(kind), is(2, protocol)]);
        }
    }
    let options = [
        (libc::SOL_SOCKET, libc::SO_KEEPALIVE),
        (libc::IPPROTO_TCP, libc::TCP_NODELAY),
        (libc::IPPROTO_IP, libc::IP_RECVERR),
        (libc::IPPROTO_IPV6, libc::IPV6_RECVERR),
    ];
    for (level, option) in options {
        list.when(libc::SYS_setsockopt, &[is(1, level), is(2, option)]);
    }
}

/// The condition on a send call's flags that refuses TCP Fast Open. Fast Open connects without calling `connect`, and
/// so would bypass Landlock's port check.
fn no_fast_open(flags_index: u8) -> Argument {
    masked(flags_index, libc::MSG_FASTOPEN, 0)
}

fn socket_type(kind: c_int) -> Argument {
    masked(1, !(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK), kind)
}

fn is(index: u8, value: c_int) -> Argument {
    masked(index, !0, value)
}

fn masked(index: u8, mask: c_int, value: c_int) -> Argument {
    Argument { index, mask: mask.cast_unsigned(), value: value.cast_unsigned() }
}
