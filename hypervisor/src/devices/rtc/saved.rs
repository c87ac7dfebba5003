//! The saved state of the real-time clock. Its memory is in the section `cmos`.

use serde::{Deserialize, Serialize};

use crate::devices::saved::SavedForm;

/// A date and a time as the guest has set them, which need not be valid. The hour is in 24-hour format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DateV1 {
    pub century: u8,
    pub year: u8,
    pub month: u8,
    pub day: u8,
    pub hour: u8,
    pub minute: u8,
    pub second: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RtcV1 {
    /// The selected register.
    pub index: u8,
    pub date: DateV1,
    /// The host's wall clock at the start of the second that `date` shows. Together, the two fields give the guest's
    /// offset from the host's time.
    pub date_ns: u64,
    /// The host's wall clock when `flags` was last updated.
    pub seen_ns: u64,
    /// The alarm's second, minute and hour, as the guest wrote them.
    pub alarm: [u8; 3],
    /// Register A: the divider and the periodic rate.
    pub rate: u8,
    /// Register B.
    pub control: u8,
    /// Register C, without its summary bit.
    pub flags: u8,
}

impl SavedForm for RtcV1 {
    const KIND: &'static str = "rtc";
    const VERSION: u32 = 1;
}
