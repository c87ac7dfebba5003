//! Maps the LUNs that are storages to the messages of `lun.proto`.

use bellwether_core::storage::lun::{Lun, LunChange, LunHealth};

use crate::pb;

message!(LunHealth => LunHealth { is_served, mounted, able, problems });
message!(Lun => Lun {
    wwid, uuid, path, network, uses_multipath, epoch, server, previous, is_removed, health
});
oneof!(LunChange => LunChange in lun_change {
    Add(lun),
    Appoint { wwid, server, epoch, why },
    Note { wwid, epoch, health },
    Remove { wwid },
    Adopt(lun),
});
