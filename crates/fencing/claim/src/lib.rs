//! The storage arbiter: the storage that holds a VM's disks decides which node may run the VM.
//!
//! A VMM runs a VM only while it holds the VM's **claim** (a lock on a small file next to the disks, which contains
//! a record) and a **lock on each of its disks**. It holds them for its whole lifetime, and the kernel releases
//! them when it exits for any reason.
//!
//! ```text
//!  node 1                          storage                           node 2
//!  VMM epoch 7                 <vm>.claim                            start command, epoch 8
//!    |-- OFD write lock --------->[ locked ]<---------- F_OFD_SETLK ----|
//!    |-- record: epoch 7 -------->[ epoch 7 ]                           |  refused: Held { by: epoch 7 }
//!    |   guest runs, writes       [         ]<---------- retry ---------|  refused
//!    X   killed / power lost      [ unlocked]                           |
//!        (kernel, or the NFS      [ locked  ]<---------- retry ---------|  granted
//!         server's lease)         [ epoch 8 ]<---------- record --------|  fdatasync, then the guest runs
//!                                 [         ]                           |
//!  a start command of epoch 7, late, anywhere:
//!    |-- lock (8 has released) -->[ epoch 8 ]
//!    |<-- refused: Superseded { stored: 8, ours: 7 }
//! ```
//!
//! **Two holders are impossible on one kernel.** An open file description lock (`F_OFD_SETLK`, fcntl(2)) belongs to
//! the open file. The kernel grants a write lock on a range of an inode to one open file at a time, under one spin
//! lock. The lock is released when the last descriptor of that open file is closed, which the kernel does for every
//! process that exits, even on SIGKILL. Unlike the older POSIX locks, it is not released when another descriptor of
//! the same inode is closed.
//!
//! **Two holders are impossible on NFSv4.** The client turns the lock into a LOCK operation (RFC 8881, section
//! 18.10), and the server grants it to one owner on one client, under that client's lease. A client that is
//! unreachable for longer than the lease (90 s by default) loses its locks *at the server*, and only then can
//! another client acquire them. The old client's open file is then marked: its writes fail with EIO instead of
//! reaching the disk, provided that the module parameter `nfs.recover_lost_locks` is off. [`check_mount`] refuses
//! anything that breaks this guarantee: NFSv3 (its lock protocol is separate from the data path), `nolock`,
//! `local_lock`, `soft`, `nocto`, and that parameter.
//!
//! **Without waiting for the NFS lease**, a successor can shut the old runner out by changing the owner of the old
//! runner's files ([`ownership`]).
//!
//! **In a jail**, the jailer holds the claim and the locks on behalf of the VMM ([`LockService`]).
//!
//! **On a SAN LUN**, other hosts cannot see a lock. Each disk therefore gets a persistent reservation, under a key
//! that contains the epoch. A later runner preempts an earlier one, never the reverse, and the LUN rejects the
//! earlier runner's writes ([`ReservationKey`]).
//!
//! **What the epoch adds.** A lock proves that no other runner has the VM *at this moment*, but not that this runner
//! should have it. A start command can be delayed (a frozen agent, a retried message) until the VM has run elsewhere
//! and stopped again. The record keeps the highest epoch that ever held the claim, on the storage itself, so a command
//! with an older epoch is refused even if no controller is reachable. A record of the same epoch can be taken over only
//! by the same start command: same node, same boot, same nonce.
//!
//! **Limits.** The locks are advisory. If an operator deletes the claim file of a running VM, the next claim
//! succeeds; the disk locks then still block a second runner.
#![deny(unsafe_code)]

mod claim;
pub mod console_log;
mod disk;
mod eviction;
pub mod identity;
mod mount;
mod ofd;
pub mod ownership;
pub mod record;
mod reservation;
mod retry;
mod server_lease;
mod service;
pub mod storage_probe;

pub use bellwether_broker::fs::may_be_cephfs;
pub use claim::{Claim, ClaimError, ClaimView, Purpose, Terms, claim_path};
pub use disk::{DiskLock, DiskLockError, ReservedLun};
pub use eviction::{CEPH_SESSION_TIMEOUT, is_cephfs};
pub use mount::{MountError, MountProblem, StorageClass, check_mount, classify};
pub use record::ClaimRecord;
pub use reservation::{
    Holder, LunError, Refusal, ReservationKey, ServerKey, StorageLun, knows_reservations,
};
pub use server_lease::server_lease;
pub use service::LockService;
