//! userfaultfd, through which the kernel reports missing pages (`userfaultfd(2)`, `ioctl_userfaultfd(2)`).
//!
//! The descriptor also handles faults in kernel mode (KVM, and system calls on guest memory), so it needs
//! `/dev/userfaultfd` or, for the system call, `CAP_SYS_PTRACE`.

use std::fs::OpenOptions;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::sync::{Mutex, PoisonError};

use linux_raw_sys::general as sys;
use linux_raw_sys::ioctl;

/// `_IO(0xAA, 0x00)` on `/dev/userfaultfd`: gives a userfaultfd; the argument is its flags.
const USERFAULTFD_IOC_NEW: libc::c_ulong = 0xAA00;
/// How often a page is offered again that the kernel cannot take at the moment.
const RETRIES_MAX: u32 = 10_000;
const PAGE: usize = 4096;
/// A restore takes one descriptor, and a second if its first registration fails. This is enough for two.
const RESERVED_MAX: usize = 4;

/// Descriptors that were opened while the process had the right to.
static RESERVED: Mutex<Vec<Userfaultfd>> = Mutex::new(Vec::new());

/// An initialised userfaultfd that can serve missing pages of shared memory.
#[derive(Debug)]
pub struct Userfaultfd {
    fd: OwnedFd,
    /// Whether it can also be asked for pages that are in memory, but not mapped yet.
    holds_back: bool,
}

/// What a user of guest memory waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Fault {
    pub(crate) address: usize,
    /// The page is in memory, and only not mapped.
    pub(crate) is_in_memory: bool,
}

impl AsFd for Userfaultfd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl Userfaultfd {
    /// Opens and initialises one, or takes one that was reserved.
    pub fn open() -> io::Result<Self> {
        let reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner).pop();
        reserved.map_or_else(Self::open_new, Ok)
    }

    /// Opens descriptors for later calls of [`Self::open`]. Before Linux 6.1 there is no device that a jailer could
    /// pass on, and a descriptor serves only the process that opened it.
    pub(crate) fn reserve() -> io::Result<()> {
        let opened = (0..RESERVED_MAX).map(|_| Self::open_new()).collect::<io::Result<_>>()?;
        *RESERVED.lock().unwrap_or_else(PoisonError::into_inner) = opened;
        Ok(())
    }

    fn open_new() -> io::Result<Self> {
        // A kernel before 5.14 refuses a feature that it does not know, and the descriptor with it.
        Self::with(true).or_else(|_| Self::with(false))
    }

    /// One that serves only pages that are not in memory, as an old kernel gives it.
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
        // SAFETY: the ioctl reads and writes one uffdio_api, which `api` is.
        unsafe { this.ioctl(ioctl::UFFDIO_API, &mut api) }?;
        Ok(this)
    }

    /// Whether it also serves minor faults: pages that are in memory but not mapped yet.
    pub fn holds_back(&self) -> bool {
        self.holds_back
    }

    /// From now on a missing page in this range makes its user wait for us.
    ///
    /// The range must be guest memory mapped by [`crate::GuestRam`], whole pages.
    pub(crate) fn register(&self, start: usize, length: usize) -> io::Result<()> {
        let needed = 1u64 << sys::_UFFDIO_COPY | 1 << sys::_UFFDIO_ZEROPAGE;
        self.register_as(start, length, sys::UFFDIO_REGISTER_MODE_MISSING, needed)
    }

    /// The same for every page that is not mapped, whether it is in memory or not.
    pub(crate) fn register_all(&self, start: usize, length: usize) -> io::Result<()> {
        let mode = sys::UFFDIO_REGISTER_MODE_MISSING | sys::UFFDIO_REGISTER_MODE_MINOR;
        let needed = 1u64 << sys::_UFFDIO_CONTINUE | 1 << sys::_UFFDIO_ZEROPAGE;
        self.register_as(start, length, mode, needed)
    }

    fn register_as(&self, start: usize, length: usize, mode: u32, needed: u64) -> io::Result<()> {
        let mut register =
            sys::uffdio_register { range: range(start, length), mode: u64::from(mode), ioctls: 0 };
        // SAFETY: the ioctl reads and writes one uffdio_register; it changes no memory, only who
        // answers for pages that are not mapped.
        unsafe { self.ioctl(ioctl::UFFDIO_REGISTER, &mut register) }?;
        if register.ioctls & needed == needed {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "userfaultfd lacks the required ioctls for this memory",
        ))
    }

    /// Missing pages of the range are the kernel's again; whoever waits is woken.
    pub(crate) fn unregister(&self, start: usize, length: usize) -> io::Result<()> {
        // SAFETY: the ioctl reads one uffdio_range and changes no memory.
        unsafe { self.ioctl(ioctl::UFFDIO_UNREGISTER, &mut range(start, length)) }
    }

    /// Wakes whoever waits for a page of the range; a page still missing makes them wait again.
    pub(crate) fn wake(&self, start: usize, length: usize) -> io::Result<()> {
        // SAFETY: the ioctl reads one uffdio_range and changes no memory.
        unsafe { self.ioctl(ioctl::UFFDIO_WAKE, &mut range(start, length)) }
    }

    /// Puts pages into the range and wakes their users. Pages that are there already stay as they
    /// are. `start` is guest memory that is registered; the bytes are whole pages.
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
            // SAFETY: the ioctl reads and writes one uffdio_copy; the kernel reads `rest`, and
            // fills only pages of registered guest memory that are missing, which nobody can have
            // seen; it refuses any other address.
            let outcome = unsafe { self.ioctl(ioctl::UFFDIO_COPY, &mut copy) };
            done += step(outcome, copy.copy, rest.len(), &mut retries)?;
        }
        Ok(())
    }

    /// Maps pages that are in memory, all of them, and wakes their users.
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
                // The load has ended meanwhile, and the range is the kernel's again.
                Err(error) if error.raw_os_error() == Some(libc::ENOENT) => return Ok(()),
                outcome => done += step(outcome, rest.mapped, length - done, &mut retries)?,
            }
        }
        self.wake(start, length)
    }

    /// Fills a missing page with zeros and wakes its users.
    pub(crate) fn zero_page(&self, start: usize) -> io::Result<()> {
        let mut retries = 0;
        loop {
            let mut zero = sys::uffdio_zeropage { range: range(start, PAGE), mode: 0, zeropage: 0 };
            // SAFETY: the ioctl reads and writes one uffdio_zeropage; the kernel fills only a page
            // of registered guest memory that is missing.
            let outcome = unsafe { self.ioctl(ioctl::UFFDIO_ZEROPAGE, &mut zero) };
            match outcome {
                // The page came meanwhile, or the load ended and the range is the kernel's again.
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

    /// What somebody waits for, once; none if nobody does. One at a time, so that
    /// several fault threads share what several vCPUs wait for.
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
        // SAFETY: the descriptor is open, the argument is a valid, exclusive reference; the caller
        // answers for its type and the effect.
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

/// The progress of a copy: what it did, one page if that was there already, or nothing if the
/// kernel asks us to repeat it.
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
    // SAFETY: the kernel has just given us this descriptor and nobody else knows it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}
