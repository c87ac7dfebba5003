//! The descriptors that the emulation has handed out.

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::fs::File;
use std::os::fd::{AsRawFd, IntoRawFd};
use std::sync::atomic::{AtomicBool, Ordering};

use super::Object;
use crate::error::Errno;
use crate::mutex::Mutex;

const DESCRIPTORS_MAX: usize = 1 << 16;

static OBJECTS: Mutex<BTreeMap<c_int, Object>> = Mutex::new(BTreeMap::new());
/// Lets `close` pass other descriptors without a lock, since it is also called in signal handlers and after `fork`.
static IS_OURS: [AtomicBool; DESCRIPTORS_MAX] = [const { AtomicBool::new(false) }; DESCRIPTORS_MAX];

/// Hands `file` to the program, as the descriptor of `object`.
pub fn add(file: File, object: Object) -> Result<c_int, Errno> {
    let is_ours = IS_OURS.get(file.as_raw_fd() as usize).ok_or(Errno(libc::EMFILE))?;
    let fd = file.into_raw_fd();
    let _stale = OBJECTS.lock().insert(fd, object);
    is_ours.store(true, Ordering::SeqCst);
    Ok(fd)
}

pub fn find(fd: c_int) -> Option<Object> {
    OBJECTS.lock().get(&fd).cloned()
}

pub fn forget(fd: c_int) {
    if let Some(is_ours) = IS_OURS.get(fd as usize)
        && is_ours.swap(false, Ordering::SeqCst)
    {
        // Dropping an object closes descriptors, so that must happen after the lock is released.
        let _object = OBJECTS.lock().remove(&fd);
    }
}
