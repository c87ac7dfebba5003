//! The parts of the test guest that need no machine. Tests on the host use them too, so that the guest and its
//! checkers cannot disagree about a format.
#![no_std]

pub mod budget;
pub mod cmdline;
pub mod command;
pub mod journal;
pub mod journal_format;
pub mod page_stream;
pub mod pages;
pub mod pattern;
pub mod pvclock;
