//! The table of operations. Each is a function that chooses what to work on, runs commands, and tells the model their
//! expected effects.

/// Builds an entry of a module's table of operations, from its name, weight, function and prerequisites.
macro_rules! operation {
    ($name:literal, $weight:literal, $run:ident $(, $needs:expr)*) => {
        super::Operation {
            name: $name,
            weight: $weight,
            scope: SCOPE,
            needs: &[$($needs),*],
            run: |soak| Box::pin($run(soak)),
        }
    };
}

mod backups;
mod checkpoints;
mod cluster;
mod configuration;
mod crashes;
mod damage;
mod disks;
mod hosts;
mod images;
mod nics;
pub mod power;
mod readiness;
mod recovery;
mod refusals;
pub mod replication;
mod restores;
mod shared_repository;
mod sites;
mod surroundings;
mod vms;

use anyhow::{Context, Result};
use bellwether_cluster_tests::tool;
use futures::future::LocalBoxFuture;

pub use self::readiness::backs_up_and_restores;
use crate::driver::{Scope, Soak};
use crate::release::Release;

const SUBJECTS: [&[Operation]; 19] = [
    vms::OPERATIONS,
    power::OPERATIONS,
    disks::OPERATIONS,
    images::OPERATIONS,
    nics::OPERATIONS,
    checkpoints::OPERATIONS,
    backups::OPERATIONS,
    restores::OPERATIONS,
    sites::OPERATIONS,
    replication::OPERATIONS,
    recovery::OPERATIONS,
    cluster::OPERATIONS,
    hosts::OPERATIONS,
    crashes::OPERATIONS,
    refusals::OPERATIONS,
    configuration::OPERATIONS,
    damage::OPERATIONS,
    surroundings::OPERATIONS,
    shared_repository::OPERATIONS,
];

pub struct Operation {
    pub name: &'static str,
    pub weight: u64,
    pub scope: Scope,
    needs: &'static [Need],
    pub run: for<'a> fn(&'a mut Soak) -> LocalBoxFuture<'a, Result<()>>,
}

#[derive(Clone, Copy, Debug)]
enum Need {
    /// The operation needs this release or a later one.
    Release(Release),
    Program(&'static str),
    Bridge,
    /// The soak must have namespaces of its own, in which it may mount.
    Namespaces,
}

/// The operations that can run here, and that are not to be skipped.
pub fn available(skip: &[String], release: Release, has_bridge: bool) -> Vec<&'static Operation> {
    let mut available = Vec::new();
    for operation in SUBJECTS.into_iter().flatten() {
        let mut is_available = !skip.iter().any(|text| operation.name.contains(text));
        for need in operation.needs {
            let is_met = match need {
                Need::Release(first) => release >= *first,
                Need::Program(name) => tool(name).is_ok(),
                Need::Bridge | Need::Namespaces => has_bridge,
            };
            if !is_met {
                eprintln!("SKIPPED `{}`: it needs {need:?}", operation.name);
            }
            is_available &= is_met;
        }
        available.extend(is_available.then_some(operation));
    }
    available
}

/// Looks up each name among the available operations.
pub fn named(
    available: &[&'static Operation],
    names: &[String],
) -> Result<Vec<&'static Operation>> {
    let find = |name: &String| {
        available.iter().copied().find(|it| it.name == name.as_str()).with_context(|| {
            let known = Vec::from_iter(available.iter().map(|it| it.name));
            format!("no operation `{name}` is available; choose from {known:?}")
        })
    };
    names.iter().map(find).collect()
}
