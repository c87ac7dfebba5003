//! The four functions that the compiler expects of a C library.
//!
//! They use string instructions, because the compiler would turn a loop into a call of the same function.

use core::arch::asm;
use core::ffi::c_void;

/// # Safety
/// As for the C function: both ranges are valid and do not overlap.
#[unsafe(no_mangle)]
unsafe extern "C" fn memcpy(dest: *mut c_void, src: *const c_void, n: usize) -> *mut c_void {
    // SAFETY: the caller vouches for the ranges; the direction flag is clear in all Rust code.
    unsafe {
        asm!("rep movsb", inout("rcx") n => _, inout("rdi") dest => _, inout("rsi") src => _,
             options(nostack, preserves_flags));
    };
    dest
}

/// # Safety
/// As for the C function: both ranges are valid.
#[unsafe(no_mangle)]
unsafe extern "C" fn memmove(dest: *mut c_void, src: *const c_void, n: usize) -> *mut c_void {
    if dest.addr().wrapping_sub(src.addr()) >= n {
        // SAFETY: the destination does not begin inside the source, so copying forwards is right.
        return unsafe { memcpy(dest, src, n) };
    }
    // SAFETY: the caller guarantees that both ranges are valid; n > 0 here, and the direction flag is cleared again.
    unsafe {
        asm!("std", "rep movsb", "cld", inout("rcx") n => _,
             inout("rdi") dest.wrapping_byte_add(n - 1) => _,
             inout("rsi") src.wrapping_byte_add(n - 1) => _, options(nostack));
    };
    dest
}

/// # Safety
/// As for the C function: the range is valid.
#[unsafe(no_mangle)]
unsafe extern "C" fn memset(dest: *mut c_void, byte: i32, n: usize) -> *mut c_void {
    // SAFETY: the caller vouches for the range.
    unsafe {
        asm!("rep stosb", inout("rcx") n => _, inout("rdi") dest => _, in("al") byte as u8,
             options(nostack, preserves_flags));
    };
    dest
}

/// # Safety
/// As for the C function: both ranges are valid.
#[unsafe(no_mangle)]
unsafe extern "C" fn memcmp(a: *const c_void, b: *const c_void, n: usize) -> i32 {
    let (a, b) = (a.cast::<u8>(), b.cast::<u8>());
    for i in 0..n {
        // SAFETY: the caller vouches for both ranges. The reads are volatile, so that the compiler does not turn this
        // loop into a call of `memcmp`.
        let (x, y) = unsafe { (a.add(i).read_volatile(), b.add(i).read_volatile()) };
        if x != y {
            return i32::from(x) - i32::from(y);
        }
    }
    0
}

/// # Safety
/// As for the C function: both ranges are valid.
#[unsafe(no_mangle)]
unsafe extern "C" fn bcmp(a: *const c_void, b: *const c_void, n: usize) -> i32 {
    // SAFETY: `memcmp` has the same contract as this function.
    unsafe { memcmp(a, b, n) }
}
