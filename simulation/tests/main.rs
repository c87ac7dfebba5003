//! The integration tests, in one program so that they are linked only once.

mod balance;
mod crashes;
mod direct;
mod golden;
mod lun;
mod ownership;
mod readiness;
mod recovery;
mod runs;
mod sites;
mod standby;
mod upgrade;
