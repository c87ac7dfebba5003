//! Cluster settings that decide which migrations the cluster begins by itself, and which path migrations take. The
//! defaults are the behaviour of the first release.

use std::ops::RangeInclusive;

use bellwether_types::network::Cidr;

use crate::command::Rejection;
use crate::saga::direct::Via;

/// The threshold of the balancer if none is set.
pub const BALANCE_THRESHOLD_PERCENT: u32 = 20;
pub const BALANCE_THRESHOLDS_PERCENT: RangeInclusive<u32> = 5..=90;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Policy {
    /// Whether `bell node resume` migrates the drained VMs back, unless it is told otherwise.
    pub return_after_drain: bool,
    /// Whether running VMs that violate a hard rule are migrated.
    pub enforce_rules: bool,
    /// Whether the load is balanced automatically.
    pub balance: bool,
    /// 0 for the default; see [`Policy::balance_threshold`].
    pub balance_threshold_percent: u32,
    pub host_shutdown: HostShutdown,
    /// Whether a migration goes through storage or over the network, unless its request chooses.
    pub migrate_via: Via,
    /// Where destinations listen for migrations over the network; `None` for the nodes' own addresses.
    pub migration_network: Option<Cidr>,
    /// Whether checkpoints are thin by default, and new VMs start before their images are copied.
    pub thin_checkpoints: bool,
}

/// The policy for the VMs of a host that is shut down without a drain.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum HostShutdown {
    #[default]
    Stop,
    MigrateOrSave,
    MigrateOrShutDown,
}

impl HostShutdown {
    pub const ALL: [Self; 3] = [Self::Stop, Self::MigrateOrSave, Self::MigrateOrShutDown];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::MigrateOrSave => "migrate-or-save",
            Self::MigrateOrShutDown => "migrate-or-shut-down",
        }
    }

    pub fn from_word(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|policy| policy.as_str() == word)
    }
}

/// Changes to a [`Policy`]. Fields that are `None` keep their values.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PolicyPatch {
    pub return_after_drain: Option<bool>,
    pub enforce_rules: Option<bool>,
    pub balance: Option<bool>,
    pub balance_threshold_percent: Option<u32>,
    pub host_shutdown: Option<HostShutdown>,
    pub migrate_via: Option<Via>,
    pub migration_network: Option<Option<Cidr>>,
    pub thin_checkpoints: Option<bool>,
}

impl Policy {
    /// The threshold that is in effect, in percent.
    pub fn balance_threshold(&self) -> u32 {
        match self.balance_threshold_percent {
            0 => BALANCE_THRESHOLD_PERCENT,
            percent => percent,
        }
    }

    pub fn patched(self, patch: PolicyPatch) -> Result<Self, Rejection> {
        let threshold = patch.balance_threshold_percent.unwrap_or(self.balance_threshold_percent);
        if threshold != 0 && !BALANCE_THRESHOLDS_PERCENT.contains(&threshold) {
            return Err(Rejection::invalid(format!(
                "a balance threshold of {threshold}% is out of range; give {} to {}, or 0 for the default",
                BALANCE_THRESHOLDS_PERCENT.start(),
                BALANCE_THRESHOLDS_PERCENT.end()
            )).with_field("balance_threshold_percent"));
        }
        Ok(Self {
            return_after_drain: patch.return_after_drain.unwrap_or(self.return_after_drain),
            enforce_rules: patch.enforce_rules.unwrap_or(self.enforce_rules),
            balance: patch.balance.unwrap_or(self.balance),
            balance_threshold_percent: threshold,
            host_shutdown: patch.host_shutdown.unwrap_or(self.host_shutdown),
            migrate_via: patch.migrate_via.unwrap_or(self.migrate_via),
            migration_network: patch.migration_network.unwrap_or(self.migration_network),
            thin_checkpoints: patch.thin_checkpoints.unwrap_or(self.thin_checkpoints),
        })
    }
}
