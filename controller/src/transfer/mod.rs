//! Files that enter or leave the cluster: uploads, imports from URLs, OVAs and downloads (ADR 0056).
//!
//! ```text
//!   client --> upload --+--> raw ------------------------------------> disk or image
//!                       \--> volume `upload` --> ImportJob --+------> disk or image
//!   server --> FetchJob ---------^                           \------> disks, ISO and VM
//!   another product's description and disks --> SourceVmJob ---------> disks and VM, or a warm copy
//!
//!   stopped VM --> ExportJob --> volume `export` --> download --> client
//! ```

pub mod appliance;
pub mod download;
pub mod export;
pub mod import;
mod movers;
pub mod source_vm;
pub mod upload;
