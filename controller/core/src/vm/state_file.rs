//! Validates the path of a runner's state file. An agent returns the path in its reply to a seal, and every node that
//! loads the file opens it, so it is checked rather than trusted.

use std::path::{Component, Path, PathBuf};

use bellwether_types::{Epoch, Handover, NodeId, StateFileRef, VmId};

use crate::state::Runner;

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
    format!("{vm}.{epoch}.{generation}.state")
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
    let prefix = format!("{vm}.{}.", runner.epoch);
    let is_number = |text: &str| text.parse::<u64>().is_ok_and(|n| n.to_string() == text);
    let name = file.path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let extension = if file.is_direct() { StateFileRef::DIRECT_EXTENSION } else { "state" };
    let stem = name.strip_suffix(extension).and_then(|rest| rest.strip_suffix('.'));
    let number = stem.and_then(|stem| stem.strip_prefix(&prefix));
    let plain = file
        .path
        .components()
        .all(|part| matches!(part, Component::RootDir | Component::Normal(_)));
    let expected = storage.join("state");
    let there = file.path.parent() == Some(expected.as_path());
    if file.epoch == runner.epoch && plain && there && number.is_some_and(is_number) {
        Ok(())
    } else {
        Err(UnexpectedFile {
            node: runner.node,
            epoch: file.epoch,
            path: file.path.clone(),
            runner_epoch: runner.epoch,
            expected_prefix: expected.join(prefix),
        })
    }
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
