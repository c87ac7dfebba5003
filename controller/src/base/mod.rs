//! Shared infrastructure for all features: the state and its commits, calls to agents, and the parts of an RPC handler.

pub mod agents;
pub mod caller;
pub mod clock;
pub mod commit;
pub mod controller;
pub mod files;
pub mod inventory;
pub mod jobs;
pub mod leadership;
pub mod legacy;
pub mod links;
pub mod pace;
pub mod parts;
pub mod rpc;
pub mod view;
pub mod wire;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, ignoring poisoning. The guard is never held across an await.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
