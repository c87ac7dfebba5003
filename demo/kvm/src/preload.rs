//! The functions of the C library that this library replaces.
//!
//! `ioctl` is variadic in C. On x86-64 its last argument arrives in the same register either way.

use std::ffi::{CStr, VaList, c_char, c_int, c_uint, c_ulong, c_void};

use crate::error::Errno;
use crate::ioctl::{self, Request, descriptors};

fn to_c(result: Result<c_int, Errno>) -> c_int {
    match result {
        Ok(value) => value,
        Err(Errno(number)) => {
            // SAFETY: the C library gives each thread a valid `errno`.
            unsafe { *libc::__errno_location() = number };
            -1
        }
    }
}

/// # Safety
/// As for the C function.
#[unsafe(no_mangle)]
unsafe extern "C" fn open(path: *const c_char, flags: c_int, mode: ...) -> c_int {
    // SAFETY: the contract is the same.
    unsafe { open_path(path, flags, mode) }
}

/// # Safety
/// As for the C function.
#[unsafe(no_mangle)]
unsafe extern "C" fn open64(path: *const c_char, flags: c_int, mode: ...) -> c_int {
    // SAFETY: the contract is the same.
    unsafe { open_path(path, flags, mode) }
}

/// # Safety
/// As for the C function `open`.
unsafe fn open_path(path: *const c_char, flags: c_int, mut rest: VaList<'_>) -> c_int {
    // SAFETY: the caller passes a C string.
    if !path.is_null() && unsafe { CStr::from_ptr(path) } == c"/dev/kvm" {
        return to_c(ioctl::open_device());
    }
    let creates = flags & libc::O_CREAT != 0 || flags & libc::O_TMPFILE == libc::O_TMPFILE;
    // SAFETY: the caller passes a mode with these flags.
    let mode = if creates { unsafe { rest.next_arg::<c_uint>() } } else { 0 };
    // SAFETY: `openat` has the same contract.
    unsafe { libc::openat(libc::AT_FDCWD, path, flags, mode) }
}

/// # Safety
/// As for the C function.
#[unsafe(no_mangle)]
unsafe extern "C" fn ioctl(fd: c_int, code: c_ulong, argument: *mut c_void) -> c_int {
    // SAFETY: the caller passes the argument that belongs to the code.
    if let Some(request) = unsafe { Request::of_kvm(code, argument) }
        && let Some(object) = descriptors::find(fd)
    {
        return to_c(object.answer(&request));
    }
    // SAFETY: the system call has the same contract.
    unsafe { libc::syscall(libc::SYS_ioctl, fd, code, argument) as c_int }
}

/// # Safety
/// As for the C function.
#[unsafe(no_mangle)]
unsafe extern "C" fn close(fd: c_int) -> c_int {
    descriptors::forget(fd);
    // SAFETY: the system call has the same contract.
    unsafe { libc::syscall(libc::SYS_close, fd) as c_int }
}

/// POSIX's `strerror_r`, from which Rust takes the text of an error number.
///
/// # Safety
/// As for the C function.
#[unsafe(no_mangle)]
unsafe extern "C" fn __xpg_strerror_r(number: c_int, buffer: *mut c_char, bytes: usize) -> c_int {
    type Original = unsafe extern "C" fn(c_int, *mut c_char, usize) -> c_int;
    if let Some(text) = Errno(number).own_text() {
        // SAFETY: the caller's buffer has `bytes` bytes, and both texts are C strings.
        unsafe { libc::snprintf(buffer, bytes, c"%s".as_ptr(), text.as_ptr()) };
        return 0;
    }
    // SAFETY: the C library's function has this type and this function's contract. A null pointer becomes `None`.
    unsafe {
        let address = libc::dlsym(libc::RTLD_NEXT, c"__xpg_strerror_r".as_ptr());
        match std::mem::transmute::<*mut c_void, Option<Original>>(address) {
            Some(original) => original(number, buffer, bytes),
            None => libc::EINVAL,
        }
    }
}

#[used]
#[unsafe(link_section = ".init_array")]
static AT_START: unsafe extern "C" fn(c_int, *const *const c_char) = leave_data_movers;

/// A data mover needs no KVM, and the programs that it starts in its jail would not find this library.
///
/// # Safety
/// The arguments are those of `main`, and no other thread runs yet.
unsafe extern "C" fn leave_data_movers(count: c_int, words: *const *const c_char) {
    // SAFETY: there are `count` C strings, and no thread reads the environment meanwhile.
    unsafe {
        if count > 1 && CStr::from_ptr(*words.add(1)) == c"mover" {
            libc::unsetenv(c"LD_PRELOAD".as_ptr());
        }
    }
}
