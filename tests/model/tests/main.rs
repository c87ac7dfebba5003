//! The integration tests, in one program so that they are linked only once.

mod fencing;
mod flaws;
mod lun;
mod sites;
mod standard;
mod standby;
mod tidy;
