//! virtio 1.x over PCI, as far as this guest needs it (the OASIS specification, version 1.2, 4.1 and 5).

pub mod balloon;
pub mod blk;
pub mod echo;
mod hints;
mod lane;
mod msix;
pub mod net;
pub mod port;
pub mod queue;
pub mod transport;
pub mod vsock;
