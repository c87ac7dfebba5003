//! Moves long packets between a tap and guest memory with one vectored system call, without a copy.
//!
//! A packet's headers still pass through the VMM's own buffer, so that the guest cannot change them after the source
//! address has been checked. If a page of a restored guest has not been loaded yet, the system call waits for that
//! page.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use bellwether_tap::Tap;
use vm_memory::GuestMemoryBackend;

use crate::GuestMemory;
use crate::devices::virtio::Piece;

/// The minimum length of a packet that uses vectored I/O. Shorter packets are cheaper to copy.
pub const LONG_BYTES: usize = 8192;
/// How many bytes at the start of a packet go through the VMM's own buffer, even with vectored I/O. They cover the
/// virtio header and the Ethernet header.
pub const HEAD_BYTES: usize = 64;

/// A buffer in guest memory, without its first [`HEAD_BYTES`].
pub struct Body<'a> {
    memory: &'a GuestMemory,
    pieces: &'a [Piece],
    /// The I/O vectors of the buffer. The first is reserved for the packet's first `HEAD_BYTES`, which are in the VMM's
    /// own memory.
    vectors: Vec<libc::iovec>,
    /// The length of the whole buffer, including its first `HEAD_BYTES`.
    pub len: usize,
}

impl<'a> Body<'a> {
    /// Returns `None` if the buffer is shorter than `LONG_BYTES`, if it has too many descriptors for one system
    /// call, or if one of them does not lie within a single region of guest memory.
    pub fn of(pieces: &'a [Piece], memory: &'a GuestMemory) -> Option<Self> {
        let len = pieces.iter().map(|piece| piece.len as usize).sum();
        if len < LONG_BYTES || pieces.len() + 2 > libc::UIO_MAXIOV as usize {
            return None;
        }
        let mut vectors = Vec::with_capacity(pieces.len() + 2);
        vectors.push(vector(&mut []));
        let mut head = HEAD_BYTES;
        for piece in pieces {
            let slice = memory.get_slice(piece.address, piece.len as usize).ok()?;
            let skipped = head.min(slice.len());
            head -= skipped;
            let iov_base = slice.ptr_guard_mut().as_ptr().wrapping_add(skipped).cast();
            vectors.push(libc::iovec { iov_base, iov_len: slice.len() - skipped });
        }
        Some(Self { memory, pieces, vectors, len })
    }

    /// Sends `head`, followed by the body.
    pub fn send(mut self, tap: &Tap, head: &[u8]) -> io::Result<()> {
        self.vectors[0] =
            libc::iovec { iov_base: head.as_ptr().cast_mut().cast(), iov_len: head.len() };
        let (fd, count) = (tap.as_fd().as_raw_fd(), self.vectors.len() as i32);
        // SAFETY: each vector lies in `head` or in guest memory, which are borrowed, and the kernel only reads them.
        let sent = unsafe { libc::writev(fd, self.vectors.as_ptr(), count) };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Receives a packet, if there is one, and returns its length. The first [`HEAD_BYTES`] go to the start of `own`,
    /// the VMM's private buffer, and the rest goes to this buffer in guest memory. Any bytes that do not fit in guest
    /// memory go to the remainder of `own`.
    pub fn receive(mut self, tap: &Tap, own: &mut [u8]) -> io::Result<Option<usize>> {
        let (head, excess) = own.split_at_mut(HEAD_BYTES);
        self.vectors[0] = vector(head);
        self.vectors.push(vector(excess));
        let (fd, count) = (tap.as_fd().as_raw_fd(), self.vectors.len() as i32);
        // SAFETY: each vector lies in `own`, which is borrowed exclusively, or in guest memory, to which there are
        // no references.
        let received = unsafe { libc::readv(fd, self.vectors.as_ptr(), count) };
        let outcome = usize::try_from(received).map_err(|_| io::Error::last_os_error());
        if outcome.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            return Ok(None);
        }
        // A failed call may have written to any part of the buffer.
        self.mark_dirty(*outcome.as_ref().unwrap_or(&self.len));
        outcome.map(Some)
    }

    /// Marks the first `len` bytes as dirty.
    fn mark_dirty(&self, mut len: usize) {
        for piece in self.pieces {
            let here = len.min(piece.len as usize);
            len -= here;
            bellwether_memory::mark_dirty(self.memory, piece.address, here);
        }
    }
}

fn vector(bytes: &mut [u8]) -> libc::iovec {
    libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: bytes.len() }
}
