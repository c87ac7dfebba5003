//! The integration tests, in one program so that they are linked only once.

mod init;
mod join;
