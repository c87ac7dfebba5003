//! Shuts lost nodes out: by fence devices, by Ceph eviction, and by ownership on NFS.

pub mod evictions;
pub mod owner_probe;
pub mod power;
