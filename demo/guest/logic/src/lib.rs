//! The hardware-independent parts of the test guest. Host tests use them too, so that the guest and its
//! checkers cannot disagree about a format.
#![no_std]

pub mod bench;
pub mod budget;
pub mod cmdline;
pub mod command;
pub mod echo;
pub mod journal;
pub mod journal_format;
pub mod load;
pub mod page_stream;
pub mod pages;
pub mod pattern;
pub mod pvclock;
