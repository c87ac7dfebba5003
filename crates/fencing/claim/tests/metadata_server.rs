//! With pNFS, writes go to a data server. So a claim can be written while the metadata server, which keeps its lock, is
//! unreachable.

use bellwether_claim::{Claim, ClaimRecord};
use bellwether_types::{BootId, Epoch, NodeId, VmId};
use uuid::Uuid;

/// Makes fstatfs(2), which only the metadata server can answer, time out in the calling thread.
fn cut_off_metadata_server() {
    let instruction =
        |code: u32, k: u32, jf: u8| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let mut filter = [
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, libc::SYS_fstatfs as u32, 1),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ERRNO | libc::ETIMEDOUT as u32, 0),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    rustix::thread::set_no_new_privs(true).unwrap();
    let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
    // SAFETY: the kernel copies the program and its instructions, which outlive the call.
    assert_eq!(unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) }, 0);
}

#[test]
fn a_renewal_counts_only_if_the_metadata_server_has_answered() {
    let storage = tempfile::tempdir().unwrap();
    let record = ClaimRecord {
        vm_id: VmId::from_uuid(Uuid::from_u128(11)),
        epoch: Epoch(1),
        node: NodeId(1),
        boot_id: BootId::from_uuid(Uuid::from_u128(1)),
        nonce: 1,
    };
    let mut claim = Claim::acquire(&storage.path().join("vm.claim"), record).unwrap();
    assert_eq!(claim.nfs_mount(), None, "locks of one kernel have no lease");
    let written_ns = claim.written_ns();
    std::thread::scope(|threads| {
        threads.spawn(|| {
            cut_off_metadata_server();
            assert!(claim.renew().is_err());
        });
    });
    assert_eq!(claim.written_ns(), written_ns);
    claim.renew().unwrap();
    assert!(claim.written_ns() > written_ns);
}
