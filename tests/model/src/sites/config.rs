//! The bounds of the model that checks which site owns a replicated VM.

/// A failure at one site, or an operator's action there. Lost messages, aborts, refusals and changes of leader are
/// not listed, because they can happen any number of times.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    SealFails,
    /// The VM's host reboots.
    Crash,
    /// The whole site is down, and returns.
    Outage,
    Stop,
    Disable,
    Failover,
    /// A failover while the owner site is down. When that site returns, it must not start its copy of the VM.
    FailoverInOutage,
    Confirm,
}

/// A bug that is injected into the model's version of the controller code that calls `bellwether-core`. The core itself
/// runs unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flaw {
    OfferBeforeSurrender,
    TimeoutIsRefusal,
    RefusalNotCommitted,
    PointBeforeSeal,
    EpochNotRemembered,
    NoAbortByNewLeader,
    NoDoubt,
    OldViewConfirms,
    OwnerIgnoresViews,
}

#[derive(Clone, Copy, Debug)]
pub struct Config {
    pub switchovers: u8,
    pub faults: &'static [Fault],
    pub faults_max: u8,
    /// How many messages can be delayed, at most 2. A delayed message may be delivered at any time, and any number of
    /// times.
    pub held_max: usize,
    pub flaw: Option<Flaw>,
}

impl Config {
    pub const MESSAGES: Self =
        Self { switchovers: 2, faults: &[], faults_max: 0, held_max: 2, flaw: None };

    pub const CRASHES: Self = Self {
        faults: &[Fault::SealFails, Fault::Crash, Fault::Outage, Fault::Stop],
        faults_max: 2,
        held_max: 0,
        ..Self::MESSAGES
    };

    pub const FAILOVERS: Self = Self {
        switchovers: 1,
        faults: &[Fault::Failover, Fault::FailoverInOutage, Fault::Confirm, Fault::Disable],
        faults_max: 2,
        held_max: 1,
        flaw: None,
    };

    pub const MIXED: Self = Self {
        faults: &[
            Fault::Crash,
            Fault::Outage,
            Fault::Failover,
            Fault::FailoverInOutage,
            Fault::Disable,
        ],
        held_max: 0,
        ..Self::FAILOVERS
    };

    pub const fn with(self, flaw: Flaw) -> Self {
        Self { flaw: Some(flaw), ..self }
    }
}
