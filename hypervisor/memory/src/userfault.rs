//! userfaultfd, through which the kernel reports missing pages (`userfaultfd(2)`, `ioctl_userfaultfd(2)`).
//!
//! The descriptor must also handle faults in kernel mode, from KVM and from system calls on guest memory. Opening such
//! a descriptor needs either access to `/dev/userfaultfd` or `CAP_SYS_PTRACE`.

use std::fs::OpenOptions;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use linux_raw_sys::general as sys;
use linux_raw_sys::ioctl;
use parking_lot::Mutex;

/// `_IO(0xAA, 0x00)` on `/dev/userfaultfd`: gives a userfaultfd; the argument is its flags.
const USERFAULTFD_IOC_NEW: libc::c_ulong = 0xAA00;
/// The maximum number of retries when the kernel temporarily rejects a page (EAGAIN or EINTR).
const RETRIES_MAX: u32 = 10_000;
const PAGE: usize = 4096;
/// How many descriptors are opened in advance: enough for two restores. A restore uses one descriptor, and a second if
/// its first registration fails.
const RESERVED_MAX: usize = 4;

/// Descriptors that were opened before the process dropped its privileges.
static RESERVED: Mutex<Vec<Userfaultfd>> = Mutex::new(Vec::new());

/// An initialised userfaultfd that can serve missing pages of shared memory.
#[derive(Debug)]
pub struct Userfaultfd {
    fd: OwnedFd,
    /// Whether it also supports minor faults, on pages that are resident but not mapped.
    holds_back: bool,
}

/// A page fault on guest memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Fault {
    pub(crate) address: usize,
    /// True for a minor fault: the page is resident but not mapped.
    pub(crate) is_in_memory: bool,
}

impl AsFd for Userfaultfd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl Userfaultfd {
    /// Returns a descriptor that was opened in advance for use inside the jail. If there is none, opens and initialises
    /// a new one.
    pub fn open() -> io::Result<Self> {
        let reserved = RESERVED.lock().pop();
        reserved.map_or_else(Self::open_new, Ok)
    }

    /// Opens descriptors in advance, for later calls of [`Self::open`] inside the jail. The jailer cannot create them,
    /// because a userfaultfd serves only the process that created it. Nor can it always pass `/dev/userfaultfd`, which
    /// exists only since Linux 6.1.
    pub(crate) fn reserve() -> io::Result<()> {
        let opened = (0..RESERVED_MAX).map(|_| Self::open_new()).collect::<io::Result<_>>()?;
        *RESERVED.lock() = opened;
        Ok(())
    }

    fn open_new() -> io::Result<Self> {
        // Kernels before 5.14 lack minor faults and reject the whole handshake, so retry with a new descriptor.
        Self::with(true).or_else(|_| Self::with(false))
    }

    /// Opens a descriptor without minor fault support, as on an old kernel.
    pub fn open_plain() -> io::Result<Self> {
        Self::with(false)
    }

    fn with(holds_back: bool) -> io::Result<Self> {
        let this = Self { fd: open_device().or_else(|_| open_syscall())?, holds_back };
        let minor = if holds_back { sys::UFFD_FEATURE_MINOR_SHMEM } else { 0 };
        let mut api = sys::uffdio_api {
            api: u64::from(sys::UFFD_API),
            features: u64::from(sys::UFFD_FEATURE_MISSING_SHMEM | minor),
            ioctls: 0,
        };
        // SAFETY: the ioctl reads and writes one `uffdio_api`, and `api` has that type.
        unsafe { this.ioctl(ioctl::UFFDIO_API, &mut api) }?;
        Ok(this)
    }

    /// Whether it also serves minor faults: pages that are in memory but not mapped yet.
    pub fn holds_back(&self) -> bool {
        self.holds_back
    }

    /// Registers a range, so that an access to a missing page blocks until we provide the page.
    ///
    /// The range must be guest memory mapped by [`crate::GuestRam`], whole pages.
    pub(crate) fn register(&self, start: usize, length: usize) -> io::Result<()> {
        let needed = 1u64 << sys::_UFFDIO_COPY | 1 << sys::_UFFDIO_ZEROPAGE;
        self.register_as(start, length, sys::UFFDIO_REGISTER_MODE_MISSING, needed)
    }

    /// Like `register`, but also for minor faults, so that an access to any unmapped page blocks.
    pub(crate) fn register_all(&self, start: usize, length: usize) -> io::Result<()> {
        let mode = sys::UFFDIO_REGISTER_MODE_MISSING | sys::UFFDIO_REGISTER_MODE_MINOR;
        let needed = 1u64 << sys::_UFFDIO_CONTINUE | 1 << sys::_UFFDIO_ZEROPAGE;
        self.register_as(start, length, mode, needed)
    }

    fn register_as(&self, start: usize, length: usize, mode: u32, needed: u64) -> io::Result<()> {
        let mut register =
            sys::uffdio_register { range: range(start, length), mode: u64::from(mode), ioctls: 0 };
        // SAFETY: the ioctl reads and writes one uffdio_register. It changes no memory, only how faults on unmapped
        // pages are handled.
        unsafe { self.ioctl(ioctl::UFFDIO_REGISTER, &mut register) }?;
        if register.ioctls & needed == needed {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "userfaultfd lacks the required ioctls for this memory",
        ))
    }

    /// Returns fault handling for the range to the kernel, and wakes the waiting threads.
    pub(crate) fn unregister(&self, start: usize, length: usize) -> io::Result<()> {
        // SAFETY: the ioctl reads one uffdio_range and changes no memory.
        unsafe { self.ioctl(ioctl::UFFDIO_UNREGISTER, &mut range(start, length)) }
    }

    /// Wakes the threads that wait for a page in the range. They fault again if the page is still missing.
    pub(crate) fn wake(&self, start: usize, length: usize) -> io::Result<()> {
        // SAFETY: the ioctl reads one uffdio_range and changes no memory.
        unsafe { self.ioctl(ioctl::UFFDIO_WAKE, &mut range(start, length)) }
    }

    /// Copies `bytes` into the missing pages at `start` and wakes the waiting threads. `start` must be registered
    /// guest memory, and `bytes` whole pages. Fails if a page is already present, because the guest would use that
    /// page's contents instead of `bytes`.
    pub(crate) fn copy(&self, start: usize, bytes: &[u8]) -> io::Result<()> {
        let (mut done, mut retries) = (0, 0);
        while done < bytes.len() {
            let rest = &bytes[done..];
            let mut copy = sys::uffdio_copy {
                dst: (start + done) as u64,
                src: rest.as_ptr().expose_provenance() as u64,
                len: rest.len() as u64,
                mode: 0,
                copy: 0,
            };
            // SAFETY: the ioctl reads and writes one uffdio_copy. The kernel reads `rest`, and fills only missing
            // pages of registered guest memory, which no thread can have observed. It rejects any other address.
            let outcome = unsafe { self.ioctl(ioctl::UFFDIO_COPY, &mut copy) };
            if outcome.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::EEXIST)) {
                return Err(io::Error::other("the host filled a page before it was loaded"));
            }
            done += step(outcome, copy.copy, rest.len(), &mut retries)?;
        }
        Ok(())
    }

    /// Maps a range whose pages are all in the page cache already (`UFFDIO_CONTINUE`), and wakes the threads that
    /// faulted on them.
    pub(crate) fn map(&self, start: usize, length: usize) -> io::Result<()> {
        let (mut done, mut retries) = (0, 0);
        while done < length {
            let mut rest = sys::uffdio_continue {
                range: range(start + done, length - done),
                mode: 0,
                mapped: 0,
            };
            // SAFETY: the ioctl reads and writes one uffdio_continue; the kernel maps pages of
            // registered guest memory as they are, and changes none.
            let outcome = unsafe { self.ioctl(ioctl::UFFDIO_CONTINUE, &mut rest) };
            match outcome {
                // The load has completed meanwhile, and the range is no longer registered.
                Err(error) if error.raw_os_error() == Some(libc::ENOENT) => return Ok(()),
                outcome => done += step(outcome, rest.mapped, length - done, &mut retries)?,
            }
        }
        self.wake(start, length)
    }

    /// Fills a missing page with zeros and wakes the waiting threads.
    pub(crate) fn zero_page(&self, start: usize) -> io::Result<()> {
        let mut retries = 0;
        loop {
            let mut zero = sys::uffdio_zeropage { range: range(start, PAGE), mode: 0, zeropage: 0 };
            // SAFETY: the ioctl reads and writes one uffdio_zeropage; the kernel fills only a page
            // of registered guest memory that is missing.
            let outcome = unsafe { self.ioctl(ioctl::UFFDIO_ZEROPAGE, &mut zero) };
            match outcome {
                // EEXIST: the page has arrived meanwhile. ENOENT: the load has completed and unregistered the range.
                Err(error) if matches!(error.raw_os_error(), Some(libc::EEXIST)) => {
                    return self.wake(start, PAGE);
                }
                Err(error) if error.raw_os_error() == Some(libc::ENOENT) => return Ok(()),
                outcome => {
                    if step(outcome, zero.zeropage, PAGE, &mut retries)? > 0 {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Reads the next fault event, if there is one. It reads only one, so that the faults of several vCPUs are
    /// spread over the fault threads.
    pub(crate) fn read_fault(&self) -> io::Result<Option<Fault>> {
        let mut buffer = [0u8; MESSAGE];
        let count = match rustix::io::read(&self.fd, &mut buffer) {
            Ok(count) => count,
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR) => 0,
            Err(error) => return Err(error.into()),
        };
        Ok(fault(&buffer[..count]))
    }

    /// One ioctl on the descriptor.
    ///
    /// # Safety
    /// `argument` must be what the request takes, and the effect on memory must be sound.
    unsafe fn ioctl<T>(&self, request: u32, argument: &mut T) -> io::Result<()> {
        let request = libc::c_ulong::from(request);
        // SAFETY: the descriptor is open, and the argument is a valid, exclusive reference. The caller is
        // responsible for its type and for the request's effect.
        let outcome = unsafe { libc::ioctl(self.fd.as_raw_fd(), request, argument) };
        if outcome < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}

/// The size of `struct uffd_msg`: event (1 byte), reserved (7), page fault flags (8), address (8),
/// the rest of the union (8).
const MESSAGE: usize = size_of::<sys::uffd_msg>();

fn fault(message: &[u8]) -> Option<Fault> {
    let number =
        |from: usize| Some(u64::from_ne_bytes(message.get(from..from + 8)?.try_into().ok()?));
    let (flags, address) = (number(8)?, number(16)? as usize);
    let is_in_memory = flags & u64::from(sys::UFFD_PAGEFAULT_FLAG_MINOR) != 0;
    let is_fault = u32::from(*message.first()?) == sys::UFFD_EVENT_PAGEFAULT;
    is_fault.then_some(Fault { address, is_in_memory })
}

fn range(start: usize, length: usize) -> sys::uffdio_range {
    sys::uffdio_range { start: start as u64, len: length as u64 }
}

/// Converts an ioctl's result to the number of bytes to advance: the amount done, one page if the page was already
/// present, or 0 if the call must be retried.
fn step(outcome: io::Result<()>, done: i64, length: usize, retries: &mut u32) -> io::Result<usize> {
    let Err(error) = outcome else { return Ok(length) };
    match error.raw_os_error() {
        Some(libc::EEXIST) => Ok(PAGE.min(length)),
        Some(libc::EAGAIN) if done > 0 => Ok(done as usize),
        Some(libc::EAGAIN | libc::EINTR) if *retries < RETRIES_MAX => {
            *retries += 1;
            std::thread::yield_now();
            Ok(0)
        }
        _ => Err(error),
    }
}

fn open_device() -> io::Result<OwnedFd> {
    let device = OpenOptions::new().read(true).write(true).open("/dev/userfaultfd")?;
    let flags = libc::O_CLOEXEC | libc::O_NONBLOCK;
    // SAFETY: the request takes flags by value and gives a new descriptor.
    let fd = unsafe { libc::ioctl(device.as_raw_fd(), USERFAULTFD_IOC_NEW, flags) };
    owned(fd)
}

fn open_syscall() -> io::Result<OwnedFd> {
    let flags = libc::O_CLOEXEC | libc::O_NONBLOCK;
    // SAFETY: the system call takes flags by value and gives a new descriptor.
    let fd = unsafe { libc::syscall(libc::SYS_userfaultfd, flags) };
    owned(fd as RawFd)
}

fn owned(fd: RawFd) -> io::Result<OwnedFd> {
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has just returned this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}
