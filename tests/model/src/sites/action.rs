//! The state of two sites, and the actions at one of them.

use super::config::Fault;
use super::site::{Number, View};

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct World {
    pub sites: [Side; 2],
    /// Delayed messages, each with the site to which it is addressed.
    pub held: [Option<(u8, Message)>; 2],
    pub switchovers: u8,
    pub faults: u8,
    /// An operator's action has allowed both sites to run the VM, and the sites have not agreed on one owner since.
    pub is_forced: bool,
    pub was_stopped: bool,
    pub broken: Option<&'static str>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Side {
    pub number: Number,
    pub stage: Stage,
    /// Whether the site's disk contains everything that the newest generation's guest has written. The next field says
    /// the same of the recovery point that the site has received for a switchover.
    pub is_disk_current: bool,
    pub is_prepared_current: bool,
    /// Whether the sealed memory matches the disk.
    pub is_memory_current: bool,
}

/// The leader's progress with a switchover, which it keeps only in memory.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
pub enum Stage {
    #[default]
    None,
    Begun,
    Stopping,
    Read {
        point: Point,
        is_same_epoch: bool,
        is_acknowledged: bool,
    },
}

/// The last recovery point of a switchover, which the owner site reads after it has stopped or sealed the VM.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Point {
    pub generation: u8,
    pub attempt: u8,
    pub has_memory: bool,
    pub is_current: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Message {
    Sync(View),
    Point(Point),
    Offer { generation: u8, attempt: u8 },
    Drop { generation: u8 },
    View { view: View, is_fresh: bool },
    Acknowledged { attempt: u8 },
    Dropped { generation: u8 },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Call {
    Sync,
    Point,
    Offer,
    /// An offer of the VM in a switchover, which the other site refuses for lack of capacity.
    RefusedOffer,
    Drop,
}

/// The outcome of a call. A lost request, as on a link that is cut, is the same as no call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Delivery {
    Answered,
    ReplyLost,
    RequestHeld,
    ReplyHeld,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    Duty,
    Plan,
    Step,
    /// An operator starts or restores the VM.
    Start,
    Begin,
    Save,
    Shutdown,
    ReadPoint,
    Surrender,
    Abort,
    Election,
    Call(Call, Delivery),
    Deliver(usize),
    Fault(Fault),
}
