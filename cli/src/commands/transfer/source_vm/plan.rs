//! Asks the cluster what an import would do, and adds what only this machine can know: its own view of the disks, and
//! the other VMs of the command.

use std::collections::HashMap;
use std::path::PathBuf;

use bellwether_import::source_vm::{SourceDisks, read_description};
use bellwether_import::{Error, Job};
use bellwether_proto::v1;
use bellwether_types::text::excerpt;

use super::search::Description;
use crate::client::{Cluster, Transfers};
use crate::commands::Session;
use crate::commands::transfer::contents::uploaded_bytes;
use crate::commands::vm::if_implemented;
use crate::commands::work::Local;
use crate::exit::{Exit, Failure, Subject};

const OTHER_FILES: &str = "the node has other files than this machine at the paths of the disks";
const ON_DEVICE: &str = "a disk is on a block device of this machine";

pub struct Planned {
    /// The absolute path of the description.
    pub file: String,
    /// The request that `plan` answers.
    pub request: v1::VmImportRequest,
    pub plan: v1::VmImportPlan,
    /// Set if this machine uploads the disks.
    pub upload: Option<Upload>,
}

pub struct Upload {
    pub lookup: Lookup,
    /// The disks as they were when the VM was planned.
    pub disks: Vec<v1::FoundDisk>,
    pub has_block_device: bool,
    warnings: Vec<String>,
}

/// How this machine finds a VM's disks. They stay closed between the plan and the upload, so that many VMs need no
/// more memory and file descriptors than one.
#[derive(Clone)]
pub struct Lookup {
    vm: v1::SourceVm,
    directories: Vec<PathBuf>,
}

impl Lookup {
    pub fn open(&self, job: &Job) -> Result<SourceDisks, Error> {
        SourceDisks::open(job, &self.vm, &self.directories)
    }

    fn into_upload(self, job: &Job) -> Result<Upload, Error> {
        let disks = self.open(job)?;
        Ok(Upload {
            lookup: self,
            disks: disks.found(),
            has_block_device: disks.has_block_device(),
            warnings: disks.warnings(),
        })
    }
}

impl Planned {
    /// The VM's name, or its file if it has none.
    pub fn label(&self) -> &str {
        if self.plan.name.is_empty() { &self.file } else { &self.plan.name }
    }

    /// Replaces the plan. A refusal becomes a blocker, so that the other VMs are still planned.
    async fn ask(&mut self, cluster: &Cluster) -> Result<(), Failure> {
        let call = async |mut client: Transfers| {
            if_implemented(client.plan_vm_import(self.request.clone()).await)
        };
        match cluster.query("plan the import", &Subject::Cluster, call).await {
            Ok(Some(plan)) => self.plan = plan,
            Ok(None) => {
                let message = "the cluster is too old to import the VMs of other products";
                return Err(Failure::new(Exit::Refused, message).remedy(
                    "upgrade the cluster to the release of this `bell`, or import the VM as an OVA",
                ));
            }
            Err(failure)
                if matches!(failure.exit, Exit::Refused | Exit::NotFound | Exit::Conflict) =>
            {
                self.block(with_remedy(failure.message, failure.remedy));
            }
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    async fn plan_upload(&mut self, cluster: &Cluster, upload: Upload) -> Result<(), Failure> {
        let why_upload = if self.plan.method == "upload" {
            self.plan.why_upload.clone()
        } else if upload.has_block_device {
            ON_DEVICE.to_owned()
        } else {
            OTHER_FILES.to_owned()
        };
        let source = self.request.source.get_or_insert_default();
        source.directories.clear();
        source.uploaded_bytes = upload.disks.iter().map(uploaded_bytes).collect();
        source.stored_bytes =
            upload.disks.iter().map(|it| it.stored_bytes).fold(0, u64::saturating_add);
        let sector_sizes = Vec::from_iter(upload.disks.iter().map(|it| it.sector_bytes));
        self.ask(cluster).await?;
        self.plan.warnings.extend_from_slice(&upload.warnings);
        self.upload = Some(upload);
        // An upload is raw, so the cluster knows only the sector size that the description gives.
        let described = self.plan.source.iter().flat_map(|vm| &vm.disks);
        for (disk, sector_bytes) in described.zip(sector_sizes) {
            if sector_bytes > disk.sector_bytes.max(512) {
                self.plan.blockers.push(format!(
                    "disk {} has sectors of {sector_bytes} bytes, which an upload does not keep; put it where a node \
                     can read it",
                    excerpt(&disk.label)
                ));
            }
        }
        self.plan.why_upload = why_upload;
        Ok(())
    }

    fn block(&mut self, blocker: String) {
        if !self.plan.blockers.contains(&blocker) {
            self.plan.blockers.push(blocker);
        }
    }

    /// The name, addresses and files that no other VM of the command may have.
    fn claims(&self) -> Vec<Claim> {
        let mut claims = vec![Claim { what: "name", value: self.plan.name.clone() }];
        for nic in self.plan.source.iter().flat_map(|vm| &vm.nics) {
            claims.push(Claim { what: "MAC address", value: nic.mac.to_ascii_lowercase() });
        }
        for disk in self.upload.as_ref().map_or(&self.plan.disks, |upload| &upload.disks) {
            let file = if disk.raw_path.is_empty() { &disk.path } else { &disk.raw_path };
            claims.push(Claim { what: "disk file", value: file.clone() });
        }
        claims.retain(|claim| !claim.value.is_empty());
        claims
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Claim {
    what: &'static str,
    value: String,
}

/// Plans one VM. Fails only for reasons that would affect the other VMs too.
pub async fn plan(
    session: &Session<'_>,
    cluster: &Cluster,
    description: Description,
    common: &v1::VmImportRequest,
) -> Result<Planned, Failure> {
    let parsed = read_description(description.file_name(), &description.bytes);
    let mut source = common.source.clone().unwrap_or_default();
    source.directories.retain(|directory| directory != description.directory());
    source.directories.insert(0, description.directory().to_owned());
    source.file_name = description.file_name().to_owned();
    source.description = description.bytes;
    let directories = source.directories.iter().map(PathBuf::from).collect();
    let adopts = source.adopt;
    let request = v1::VmImportRequest { source: Some(source), ..common.clone() };
    let mut planned =
        Planned { file: description.path, request, plan: Default::default(), upload: None };
    let lookup = match parsed {
        Ok(vm) => Lookup { vm, directories },
        Err(error) => {
            planned.block(sentence(&error));
            return Ok(planned);
        }
    };
    planned.ask(cluster).await?;
    let needs_upload = planned.plan.method == "upload";
    match find_locally(session, lookup).await? {
        Err(error @ Error::SourceRuns { .. }) => planned.block(sentence(&error)),
        _ if needs_upload && adopts => planned.block(format!(
            "its disks cannot be adopted: {}; put them on a storage of the cluster, or omit --adopt",
            planned.plan.why_upload
        )),
        Err(error) if needs_upload && sentence(&error) == planned.plan.why_upload => {
            planned.block(sentence(&error));
        }
        Err(error @ Error::DiskNotFound { .. }) if needs_upload => planned.block(format!(
            "no node can read its disks ({}), and on this machine {}",
            planned.plan.why_upload,
            sentence(&error)
        )),
        Err(error) if needs_upload => planned.block(sentence(&error)),
        // The node's view is the one that counts.
        Err(_) => {}
        // A node may have another device of the same name and size.
        Ok(upload) if upload.has_block_device && !adopts => planned.plan_upload(cluster, upload).await?,
        Ok(upload) if !needs_upload && !differ(&planned.plan.disks, &upload.disks) => {}
        Ok(_) if adopts => planned.block(format!(
            "{OTHER_FILES}; check that the source is off, and run the command on a node or omit --adopt"
        )),
        Ok(upload) => planned.plan_upload(cluster, upload).await?,
    }
    Ok(planned)
}

async fn find_locally(
    session: &Session<'_>,
    lookup: Lookup,
) -> Result<Result<Upload, Error>, Failure> {
    let mut local = Local::without_signals(session, "look for the disks".into())?;
    local.run(move |job| Ok(lookup.into_upload(job))).await
}

/// Whether a disk that both lists have has two versions.
pub fn differ(these: &[v1::FoundDisk], those: &[v1::FoundDisk]) -> bool {
    these.iter().zip(those).any(|(this, that)| this.version != that.version)
}

fn sentence(error: &Error) -> String {
    with_remedy(error.to_string(), error.remedy())
}

fn with_remedy(cause: String, remedy: Option<String>) -> String {
    match remedy {
        Some(remedy) => format!("{cause}; {remedy}"),
        None => cause,
    }
}

/// Blocks each VM that has the name, a MAC address or a disk file of an earlier one. The cluster cannot see that,
/// because it plans each VM by itself.
pub fn block_duplicates(vms: &mut [Planned]) {
    let mut owners: HashMap<Claim, String> = HashMap::new();
    for vm in vms {
        for claim in vm.claims() {
            let owner = owners.entry(claim.clone()).or_insert_with(|| vm.file.clone());
            if *owner != vm.file {
                vm.block(format!(
                    "`{}` has the same {} `{}` as `{}`; leave one of them out, or change it in one description",
                    excerpt(&vm.file),
                    claim.what,
                    excerpt(&claim.value),
                    excerpt(owner)
                ));
            }
        }
    }
}
