//! Resource limits, the uid and the capabilities. The calls act on the calling thread, which is the only one.

use bellwether_schedule::PROMPT_PRIORITY;
use rustix::io::{Errno, Result};
use rustix::process::{
    DumpableBehavior, Gid, Resource, Rlimit, Uid, set_dumpable_behavior, setrlimit,
};
use rustix::thread::{
    CapabilitySet, CapabilitySets, remove_capability_from_bounding_set, set_capabilities,
    set_no_new_privs, set_thread_groups, set_thread_res_gid, set_thread_res_uid,
};

use crate::{JailError, during};

/// Disables core dumps, which would contain keys and the guest's data.
pub fn forbid_core_dumps() -> Result<()> {
    limit(Resource::Core, 0)
}

/// Sets RLIMIT_RTPRIO, so that threads can still get real-time priority (`be_prompt`) without CAP_SYS_NICE. The limit
/// is below the fencer's priority.
///
/// RLIMIT_RTTIME is not set. It would not stop a hostile process, because any short sleep resets the counted time. But
/// it would kill a guest whose VMM is merely busy.
pub fn allow_real_time() -> Result<()> {
    limit(Resource::Rtprio, u64::from(PROMPT_PRIORITY))
}

fn limit(resource: Resource, value: u64) -> Result<()> {
    setrlimit(resource, Rlimit { current: Some(value), maximum: Some(value) })
}

/// Switches to `id` as uid and gid, and irreversibly drops all privileges.
pub fn drop_to(id: u32) -> std::result::Result<(), JailError> {
    clear_bounding_set().map_err(during("clear the capability bounding set"))?;
    change_identity(id).map_err(during("change the uid"))?;
    // This clears the ambient set too.
    let none = CapabilitySet::empty();
    set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })
        .map_err(during("drop the capabilities"))?;
    set_no_new_privs(true).map_err(during("set no_new_privs"))?;
    set_dumpable_behavior(DumpableBehavior::NotDumpable).map_err(during("clear the dumpable flag"))
}

fn clear_bounding_set() -> Result<()> {
    for bit in 0..u64::BITS {
        match remove_capability_from_bounding_set(CapabilitySet::from_bits_retain(1 << bit)) {
            // `bit` is beyond the last capability that this kernel knows.
            Err(Errno::INVAL) if bit > 0 => break,
            removed => removed?,
        }
    }
    Ok(())
}

fn change_identity(id: u32) -> Result<()> {
    // Refuse root, and the highest ID, which the kernel takes to mean "unchanged".
    if id == 0 || id == u32::MAX {
        return Err(Errno::INVAL);
    }
    let (uid, gid) = (Uid::from_raw(id), Gid::from_raw(id));
    set_thread_groups(&[])?;
    set_thread_res_gid(gid, gid, gid)?;
    set_thread_res_uid(uid, uid, uid)
}
