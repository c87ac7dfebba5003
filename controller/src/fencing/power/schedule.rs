//! Schedules the leader's tests of fence devices.
//!
//! Many nodes often share one endpoint: a PDU, a blade chassis, or the NFS server's sshd, which by default starts to
//! drop connections when ten are waiting to authenticate (`MaxStartups`). So tests start one by one, only a few run
//! at a time, and none starts while a device of its kind is fencing.

use bellwether_core::Observed;
use bellwether_core::fencing::power::{FenceDeviceStatus, is_of_another_host};
use bellwether_types::NodeId;

use super::Device;

/// The most fence device tests that run at once. Many devices may share one sshd, which by default accepts ten
/// unauthenticated connections at a time. The tests must leave some of those for fencing.
const RUNNING_MAX: usize = 4;
/// The least time between the starts of any two tests of fence devices.
const STAGGER_MS: u64 = 100;
/// The time between two tests of one device.
const INTERVAL_MS: u64 = 3_600_000;
/// The shorter time between two tests of one device. It applies if a storage device's last test failed, or if a power
/// device seems to control another host.
const RETRY_MS: u64 = 10_000;

#[derive(Default)]
pub struct TestSchedule {
    last_start: Option<u64>,
}

impl TestSchedule {
    /// Returns the fence device to test now, if any; `running` lists the devices under test. The device with the oldest
    /// test result goes first. Among untested devices, those that cut storage access go before those that cut power,
    /// because a node may be waiting to get its storage access back.
    pub fn start_next(
        &mut self,
        observed: &Observed,
        running: &[(Device, NodeId)],
        now: u64,
    ) -> Option<(Device, NodeId)> {
        let is_too_soon = self.last_start.is_some_and(|at| now.abs_diff(at) < STAGGER_MS);
        if is_too_soon || running.len() >= RUNNING_MAX {
            return None;
        }
        let kinds = [(Device::Storage, &observed.gates), (Device::Power, &observed.fence_devices)];
        let mut due = Vec::new();
        for (device, known) in kinds {
            if known.values().any(|switch| switch.is_switching) {
                continue;
            }
            for (&node, switch) in known {
                if !running.contains(&(device, node))
                    && now >= due_at(observed, device, node, switch)
                {
                    let tested_at = switch.last_query.as_ref().map(|(at, _)| *at);
                    due.push((device, node, tested_at));
                }
            }
        }
        let (device, node, _) = due.into_iter().min_by_key(|(_, _, tested_at)| *tested_at)?;
        self.last_start = Some(now);
        Some((device, node))
    }
}

fn due_at(observed: &Observed, device: Device, node: NodeId, switch: &FenceDeviceStatus) -> u64 {
    let Some((at, result)) = &switch.last_query else { return 0 };
    let is_retried = match device {
        // Retry soon after an error. The node may be blocked from the storage, and the leader unblocks it only after a
        // successful test of the device has shown that it is blocked.
        Device::Storage => result.is_err(),
        // Retry soon if the device seems to control another host, because an operator may have corrected the settings.
        Device::Power => is_of_another_host(observed, node),
    };
    at.saturating_add(if is_retried { RETRY_MS } else { INTERVAL_MS })
}

#[cfg(test)]
mod tests {
    use bellwether_core::fencing::power::FenceDeviceError;

    use super::*;

    fn untested(nodes: u64) -> Observed {
        let devices =
            || (1..=nodes).map(|n| (NodeId(n), FenceDeviceStatus::new("fence_it".into())));
        let mut observed = Observed::default();
        observed.fence_devices.extend(devices());
        observed.gates.extend(devices());
        observed
    }

    fn answer(
        observed: &mut Observed,
        device: Device,
        node: NodeId,
        now: u64,
        word: Result<bool, FenceDeviceError>,
    ) {
        device.known(observed).get_mut(&node).unwrap().record_test(now, word, true);
    }

    #[test]
    fn tests_start_one_by_one_up_to_the_limit() {
        let (observed, mut schedule) = (untested(20), TestSchedule::default());
        let (mut running, mut starts) = (Vec::new(), Vec::new());
        for now in (0..2_000).step_by(10) {
            if let Some(next) = schedule.start_next(&observed, &running, now) {
                running.push(next);
                starts.push((now, next.1.0));
            }
        }
        assert_eq!(starts, [(0, 1), (100, 2), (200, 3), (300, 4)]);
    }

    #[test]
    fn devices_that_keep_failing_do_not_starve_the_others() {
        let (mut observed, mut schedule) = (untested(3), TestSchedule::default());
        let mut tested = Vec::new();
        for now in (0..9).map(|round| round * RETRY_MS) {
            let next = schedule.start_next(&observed, &[], now).unwrap();
            let (device, node) = next;
            answer(
                &mut observed,
                device,
                node,
                now,
                Err(FenceDeviceError::Agent("timed out".into())),
            );
            tested.push(next);
        }
        let all = |device| (1..=3).map(move |n| (device, NodeId(n)));
        let expected = [Device::Storage, Device::Power, Device::Storage].into_iter().flat_map(all);
        assert_eq!(tested, expected.collect::<Vec<_>>());
    }

    #[test]
    fn a_working_device_is_tested_hourly_but_not_while_a_device_of_its_kind_is_fencing() {
        let (mut observed, mut schedule) = (untested(2), TestSchedule::default());
        observed.gates.clear();
        for node in [1, 2] {
            answer(&mut observed, Device::Power, NodeId(node), 0, Ok(true));
        }
        assert_eq!(schedule.start_next(&observed, &[], INTERVAL_MS - 1), None);
        observed.fence_devices.get_mut(&NodeId(2)).unwrap().is_switching = true;
        assert_eq!(schedule.start_next(&observed, &[], INTERVAL_MS), None);
        observed.fence_devices.get_mut(&NodeId(2)).unwrap().is_switching = false;
        let next = schedule.start_next(&observed, &[], INTERVAL_MS);
        assert_eq!(next, Some((Device::Power, NodeId(1))));
    }
}
