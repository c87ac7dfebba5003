//! Serves page faults. A thread that touches a missing page blocks until the page is loaded.

use std::os::fd::AsFd;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bellwether_schedule::be_prompt;
use bellwether_statefile::{AlignedBuf, CHUNK_SIZE, PAGE_SIZE, STRETCH_MAX};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;

use crate::loader::{Claim, Loader};
use crate::restore::LoadError;
use crate::userfault::{Fault, Userfaultfd};

/// Serves page faults until guest memory is fully loaded. If loading fails, this keeps serving faults until the process
/// exits.
pub(crate) fn serve(loader: &Loader) {
    let Some(userfaultfd) = loader.sink.userfaultfd() else { return };
    be_prompt();
    let mut buffer = AlignedBuf::new(STRETCH_MAX);
    loop {
        match wait(loader, userfaultfd) {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => return fail(loader, "waiting for page faults", error.into()),
        }
        match userfaultfd.read_fault() {
            Ok(Some(fault)) => serve_one(loader, userfaultfd, fault, &mut buffer),
            // Another thread has taken the fault.
            Ok(None) => {}
            Err(error) => return fail(loader, "reading page faults", error),
        }
    }
}

/// Waits for a page fault. Returns false when the load has ended.
fn wait(loader: &Loader, userfaultfd: &Userfaultfd) -> Result<bool, Errno> {
    let (faults, ended) = (userfaultfd.as_fd(), loader.ended.as_fd());
    let mut fds = [
        PollFd::from_borrowed_fd(faults, PollFlags::IN),
        PollFd::from_borrowed_fd(ended, PollFlags::IN),
    ];
    loop {
        match poll(&mut fds, None) {
            Err(Errno::INTR) => {}
            Err(error) => return Err(error),
            Ok(_) => return Ok(fds[1].revents().is_empty()),
        }
    }
}

fn serve_one(loader: &Loader, fd: &Userfaultfd, fault: Fault, buffer: &mut AlignedBuf) {
    let started = Instant::now();
    let page = fault.address & !(PAGE_SIZE as usize - 1);
    let Some((chunk, offset)) = chunk_of(loader, page) else {
        let source =
            std::io::Error::other(format!("address {:#x} is not guest memory", fault.address));
        return fail(loader, "locating a page fault", source);
    };
    let present =
        loader.file.present(chunk).is_some_and(|pages| pages >> (offset / PAGE_SIZE) & 1 == 1);
    if fault.is_in_memory && loader.is_right(chunk, offset / PAGE_SIZE) {
        if let Err(error) = loader.map_behind(fd, chunk, offset / PAGE_SIZE) {
            fail(loader, "UFFDIO_CONTINUE", error);
        }
        return;
    }
    if !present {
        loader.faults_zero.fetch_add(1, Ordering::Relaxed);
        if let Err(error) = fd.zero_page(page) {
            fail(loader, "UFFDIO_ZEROPAGE", error);
        }
        return;
    }
    match loader.claim(chunk) {
        Claim::Ours => {
            loader.urgently(|| {
                loader.load(&[chunk], buffer);
            });
            let micros = started.elapsed().as_micros() as u64;
            loader.faults_loaded.fetch_add(1, Ordering::Relaxed);
            loader.fault_micros_max.fetch_max(micros, Ordering::Relaxed);
        }
        // The page was loaded after the fault but before its event was read.
        Claim::Loaded => {
            if let Err(error) = fd.wake(page, PAGE_SIZE as usize) {
                fail(loader, "UFFDIO_WAKE", error);
            }
        }
        // The thread that loads the chunk wakes the waiters. Waiters on a corrupt chunk are never woken.
        Claim::Theirs | Claim::Failed => {}
    }
}

/// The chunk of a host address, and the offset in it.
fn chunk_of(loader: &Loader, address: usize) -> Option<(u64, u64)> {
    let inside =
        |host: usize, length: u64| address.checked_sub(host).is_some_and(|o| (o as u64) < length);
    let region = loader.ram.mapped().iter().position(|r| inside(r.host, r.guest.length))?;
    let offset = (address - loader.ram.host_address(region)?) as u64;
    Some((loader.file.layout().chunk_at(region, offset)?, offset % CHUNK_SIZE))
}

fn fail(loader: &Loader, operation: &'static str, source: std::io::Error) {
    loader.fail(LoadError::Userfault { operation, source });
}
