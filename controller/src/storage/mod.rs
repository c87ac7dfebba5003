//! Storages, and the managed files on them.

pub mod ceph;
pub mod checks;
pub mod clean_up;
pub mod contents;
pub mod fill_records;
pub mod keys;
pub mod luns;
pub mod move_default;
pub mod move_records;
pub mod new_volumes;
pub mod probe;
pub mod safeguards;
pub mod storages;
pub mod thin;
pub mod volumes;
