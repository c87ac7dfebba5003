//! Validates the path of a runner's state file. An agent returns the path in its reply to a seal, and every node that
//! loads the file opens it, so it is checked rather than trusted.

use std::path::{Component, Path, PathBuf};

use bellwether_types::{Epoch, Handover, NodeId, StateFileRef, VmId};

use crate::state::Runner;

const EXTENSION: &str = "state";

/// The state file that a runner has handed over.
pub fn handed_over(storage: &Path, vm: VmId, handover: &Handover) -> StateFileRef {
    let Handover { epoch, generation, bytes, hash } = *handover;
    let path = storage.join("state").join(name(vm, epoch, generation));
    StateFileRef { path, hash, epoch, bytes }
}

/// Returns a reference to the same file under a second name. That name contains a newly issued epoch, so that a delayed
/// command to remove the files of earlier epochs does not match it.
pub(crate) fn renamed(file: StateFileRef, vm: VmId, epoch: Epoch, generation: u64) -> StateFileRef {
    let path = file.path.with_file_name(name(vm, epoch, generation));
    StateFileRef { path, ..file }
}

fn name(vm: VmId, epoch: Epoch, generation: u64) -> String {
    format!("{vm}.{epoch}.{generation}.{EXTENSION}")
}

/// A runner has reported a sealed file that cannot be its own.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "node {node} sealed epoch {epoch} into the unexpected file {path}; a state file of epoch {runner_epoch} must be \
     {expected_prefix}<number>.state"
)]
pub struct UnexpectedFile {
    node: NodeId,
    epoch: Epoch,
    path: PathBuf,
    runner_epoch: Epoch,
    expected_prefix: PathBuf,
}

/// Checks that the path of a runner's sealed file is `<storage>/state/<vm>.<epoch>.<n>.state`. State that was sent over
/// the network has the same name with another extension.
pub fn check(
    storage: &Path,
    vm: VmId,
    runner: &Runner,
    file: &StateFileRef,
) -> Result<(), UnexpectedFile> {
    let extension = if file.is_direct() { StateFileRef::DIRECT_EXTENSION } else { EXTENSION };
    let plain = file
        .path
        .components()
        .all(|part| matches!(part, Component::RootDir | Component::Normal(_)));
    let is_own = has_name(&file.path, storage, vm, runner.epoch, extension);
    if file.epoch == runner.epoch && plain && is_own {
        Ok(())
    } else {
        Err(UnexpectedFile {
            node: runner.node,
            epoch: file.epoch,
            path: file.path.clone(),
            runner_epoch: runner.epoch,
            expected_prefix: storage.join("state").join(format!("{vm}.{}.", runner.epoch)),
        })
    }
}

/// Whether a reported path is `<storage>/state/<vm>.<epoch>.<n>.state`. State that was sent over the network has no
/// file, so its name is not accepted.
pub fn is_file_of(path: &Path, storage: &Path, vm: VmId, epoch: Epoch) -> bool {
    // `Path` ignores a trailing `/` or `/.`, with which the file would not open.
    path.to_string_lossy().ends_with(EXTENSION) && has_name(path, storage, vm, epoch, EXTENSION)
}

fn has_name(path: &Path, storage: &Path, vm: VmId, epoch: Epoch, extension: &str) -> bool {
    if path.parent() != Some(storage.join("state").as_path()) {
        return false;
    }
    let Some(name) = path.file_name().and_then(|name| name.to_str()) else { return false };
    let Some(rest) = name.strip_prefix(&format!("{vm}.{epoch}.")) else { return false };
    let Some(number) = rest.strip_suffix(&format!(".{extension}")) else { return false };
    number.parse::<u64>().is_ok_and(|parsed| parsed.to_string() == number)
}

#[cfg(test)]
mod tests {
    use bellwether_types::BootId;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn only_the_runners_own_state_file_on_the_shared_storage_is_accepted() {
        let vm = VmId::from_uuid(Uuid::from_u128(7));
        let boot_id = BootId::from_uuid(Uuid::from_u128(8));
        let runner = Runner { node: NodeId(1), epoch: Epoch(3), boot_id };
        let checked = |path: String, epoch: u64| {
            let file =
                StateFileRef { path: path.into(), hash: [0; 32], epoch: Epoch(epoch), bytes: 1 };
            check(Path::new("/s"), vm, &runner, &file)
        };
        assert_eq!(checked(format!("/s/state/{vm}.3.17.state"), 3), Ok(()));
        assert_eq!(checked(format!("/s/state/{vm}.3.17.direct"), 3), Ok(()));
        let other = VmId::from_uuid(Uuid::from_u128(9));
        for (path, epoch) in [
            (format!("/s/state/{vm}.3.17.state"), 4),
            (format!("/s/state/{vm}.4.17.state"), 3),
            (format!("/s/state/{other}.3.17.state"), 3),
            (format!("/s/state/{vm}.3..state"), 3),
            (format!("/s/state/{vm}.3.+1.state"), 3),
            (format!("/s/state/{vm}.3.1.state.bak"), 3),
            (format!("/s/state/../state/{vm}.3.1.state"), 3),
            (format!("/s/{vm}.3.1.state"), 3),
            (format!("state/{vm}.3.1.state"), 3),
            ("/etc/shadow".to_owned(), 3),
        ] {
            let refused = checked(path.clone(), epoch).unwrap_err().to_string();
            assert!(refused.contains(&path) && refused.contains("/s/state/"), "{refused}");
        }
    }
}
