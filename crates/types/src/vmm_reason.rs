//! Why a VMM has paused its guest or has exited. `VmmStatus.reason` carries it as `CODE` or `CODE: DETAIL`.

use std::fmt::Display;

macro_rules! reasons {
    ($($(#[$doc:meta])* $variant:ident $code:literal,)*) => {
        /// Why a VMM has paused its guest or has exited. Programs of different releases exchange these codes, so the
        /// codes never change. Any text after a code is only for people.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[non_exhaustive]
        pub enum VmmReason { $($(#[$doc])* $variant),* }

        impl VmmReason {
            const ALL: &[Self] = &[$(Self::$variant),*];

            pub const fn code(self) -> &'static str {
                match self { $(Self::$variant => $code),* }
            }
        }
    };
}

// `VmmReason::of` takes the first match. So if one code is a prefix of another, the longer one must come first.
reasons! {
    /// The VMM gives no reason.
    None "",
    Administrator "administrator",
    Lease "lease",
    Superseded "superseded",
    /// The claim names a later runner, so this VMM never runs the guest again.
    ClaimLostPermanently "claim-lost: for good",
    ClaimLost "claim-lost",
    StorageSilent "storage-silent",
    LunPaths "lun-paths",
    /// The guest's memory cannot be read from its state file.
    IoError "io-error",
    DiskError "disk-error",
    /// A warning while the guest runs: the file of a disk was deleted or replaced.
    DiskFile "disk-file",
    GuestShutdown "guest-shutdown",
    GuestReset "guest-reset",
    GuestPanic "guest-panic",
    GuestWatchdog "guest-watchdog",
    TripleFault "triple-fault",
    InternalError "internal-error",
    Stopped "stopped",
    Signal "signal",
    /// The agent killed the VMM, because it had stopped running.
    Hung "hung",
    /// A code that this release does not know, or text without one.
    Other "other",
}

impl VmmReason {
    pub fn of(reason: &str) -> Self {
        Self::ALL.iter().copied().find(|it| it.detail_of(reason).is_some()).unwrap_or(Self::Other)
    }

    /// The detail of a reason, if the reason has this code.
    pub fn detail_of(self, reason: &str) -> Option<&str> {
        match reason.strip_prefix(self.code())? {
            "" => Some(""),
            rest => rest.strip_prefix(": "),
        }
    }

    /// Formats this reason with a detail, as `CODE: DETAIL`.
    pub fn with(self, detail: impl Display) -> String {
        format!("{}: {detail}", self.code())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_classified_by_its_code_and_not_its_detail() {
        for reason in VmmReason::ALL.iter().copied() {
            assert_eq!(VmmReason::of(reason.code()), reason);
            assert_eq!(VmmReason::of(&reason.with("/administrator/io-error: guest-reset")), reason);
        }
        assert_eq!(VmmReason::of("guest-shutdown-failed"), VmmReason::Other);
        assert_eq!(VmmReason::DiskFile.detail_of("disk-file: /a: gone"), Some("/a: gone"));
    }
}
