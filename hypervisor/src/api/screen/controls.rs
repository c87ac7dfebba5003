//! Passes one viewer's keys and pointer to the guest, no faster than the guest reads them.

use std::collections::BTreeSet;
use std::time::Duration;

use bellwether_proto::v1::{KeyEvent, PointerEvent};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::base::gate::{Gate, Hold};
use crate::machine::pc::Input;

/// How long a key press waits until the guest runs and its keyboard queue has room, and the polling interval of that
/// wait.
const WAIT_MAX: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// The limit on keys held down at once, which is more than a keyboard has.
const HELD_KEYS_MAX: usize = 256;

/// The size of the guest's screen, in pixels.
#[derive(Clone, Copy)]
pub struct ScreenSize {
    pub width: u32,
    pub height: u32,
}

/// The guest's keyboard and pointer.
pub trait Devices: Sync {
    fn has_room(&self) -> bool;
    fn key(&self, code: u32, is_down: bool);
    fn pointer(&self, event: PointerEvent, size: ScreenSize);
}

impl Devices for Input {
    fn has_room(&self) -> bool {
        Input::has_room(self)
    }

    fn key(&self, code: u32, is_down: bool) {
        Input::key(self, code, is_down);
    }

    fn pointer(&self, event: PointerEvent, size: ScreenSize) {
        Input::pointer(self, event.x, event.y, size.width, size.height, event.buttons);
    }
}

/// One viewer's keyboard and pointer state. Dropping it releases the keys and buttons that the viewer holds.
pub struct Controls<'a> {
    devices: &'a dyn Devices,
    gate: &'a Gate,
    wait_max: Duration,
    held: BTreeSet<u32>,
    /// The last event of the pointer, and the size of the screen at that time.
    pointer: Option<(PointerEvent, ScreenSize)>,
    /// Set if the latest key press was dropped, or is still waiting for space in the guest's keyboard queue.
    is_behind: bool,
    /// Why a key press was dropped.
    loss: Option<Status>,
}

impl<'a> Controls<'a> {
    pub fn new(devices: &'a dyn Devices, gate: &'a Gate) -> Self {
        Self {
            devices,
            gate,
            wait_max: WAIT_MAX,
            held: BTreeSet::new(),
            pointer: None,
            is_behind: false,
            loss: None,
        }
    }

    /// Forwards a key event. A key release never waits and is never dropped, so that no key stays down.
    pub async fn key(&mut self, KeyEvent { code, down }: KeyEvent) {
        if !down {
            self.held.remove(&code);
            return self.devices.key(code, false);
        }
        // If the guest did not accept the previous key press, do not wait for it again.
        let wait_max = if self.is_behind { Duration::ZERO } else { self.wait_max };
        self.is_behind = true;
        match self.wait_for_guest(wait_max).await {
            Err(loss) => self.loss = Some(loss),
            Ok(()) => {
                self.is_behind = false;
                if self.held.len() < HELD_KEYS_MAX {
                    self.held.insert(code);
                    self.devices.key(code, true);
                }
            }
        }
    }

    async fn wait_for_guest(&self, wait_max: Duration) -> Result<(), Status> {
        let deadline = Instant::now() + wait_max;
        loop {
            // A save or a backup pauses the guest only briefly, and the user did not ask for that pause. So wait for it
            // to end instead of dropping the key.
            let resumes_soon =
                [Hold::Save, Hold::Point, Hold::Standby].iter().any(|it| self.gate.is_held(*it));
            let is_running = self.gate.is_open();
            if is_running && self.devices.has_room() {
                return Ok(());
            }
            if !(is_running || resumes_soon) || Instant::now() >= deadline {
                return Err(if is_running {
                    Status::resource_exhausted(
                        "some keys were dropped: the guest is not reading its keyboard",
                    )
                } else {
                    Status::failed_precondition(
                        "some keys were dropped: the guest is paused; resume it first",
                    )
                });
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Moves the pointer.
    pub fn pointer(&mut self, event: PointerEvent, size: ScreenSize) {
        self.pointer = Some((event, size));
        self.devices.pointer(event, size);
    }

    /// The stream's final status after the viewer has closed its side.
    pub fn finished(&self) -> Result<(), Status> {
        self.loss.clone().map_or(Ok(()), Err)
    }

    /// The final status of the viewer's stream when the VM leaves this VMM: an error if the guest has not received the
    /// latest key press.
    pub fn interrupted(&self) -> Result<(), Status> {
        if self.is_behind {
            Err(Status::unavailable(
                "some keys were dropped: the VM was migrated, saved or stopped meanwhile",
            ))
        } else {
            Ok(())
        }
    }
}

impl Drop for Controls<'_> {
    fn drop(&mut self) {
        self.held.iter().for_each(|code| self.devices.key(*code, false));
        if let Some((event, size)) = self.pointer.filter(|(event, _)| event.buttons != 0) {
            self.devices.pointer(PointerEvent { buttons: 0, ..event }, size);
        }
    }
}

#[cfg(test)]
mod tests {

    use parking_lot::Mutex;
    use tokio::time::timeout;
    use tonic::Code;

    use super::*;

    /// A fake device with space for two events. The pointer's buttons are recorded as a key.
    #[derive(Default)]
    struct Queue(Mutex<Vec<(u32, bool)>>);

    impl Queue {
        fn take(&self) -> Vec<(u32, bool)> {
            std::mem::take(&mut self.0.lock())
        }
    }

    impl Devices for Queue {
        fn has_room(&self) -> bool {
            self.0.lock().len() < 2
        }

        fn key(&self, code: u32, is_down: bool) {
            self.0.lock().push((code, is_down));
        }

        fn pointer(&self, event: PointerEvent, _: ScreenSize) {
            self.key(0, event.buttons != 0);
        }
    }

    fn open_gate() -> Gate {
        let gate = Gate::new();
        gate.release(Hold::NotStarted);
        gate
    }

    async fn tap(controls: &mut Controls<'_>, code: u32) {
        controls.key(KeyEvent { code, down: true }).await;
        controls.key(KeyEvent { code, down: false }).await;
    }

    #[tokio::test]
    async fn a_slow_guest_and_a_short_pause_lose_no_key() {
        let (queue, gate) = (Queue::default(), open_gate());
        let mut controls = Controls::new(&queue, &gate);
        gate.hold(Hold::Point);
        let typing = async {
            for code in 1..=20 {
                tap(&mut controls, code).await;
            }
        };
        let reading = async {
            gate.release(Hold::Point);
            for code in 1..=20 {
                while queue.has_room() {
                    tokio::task::yield_now().await;
                }
                assert_eq!(queue.take(), [(code, true), (code, false)]);
            }
        };
        timeout(WAIT_MAX * 2, async { tokio::join!(typing, reading) }).await.unwrap();
        assert!(controls.finished().is_ok() && controls.interrupted().is_ok());
    }

    #[tokio::test]
    async fn input_to_an_unresponsive_guest_times_out_once_and_is_then_dropped_at_once() {
        let (queue, gate) = (Queue::default(), open_gate());
        let mut controls = Controls::new(&queue, &gate);
        controls.wait_max = RETRY_INTERVAL;
        tap(&mut controls, 1).await;
        tap(&mut controls, 2).await;
        controls.wait_max = WAIT_MAX;
        timeout(Duration::ZERO, tap(&mut controls, 3)).await.unwrap();
        assert_eq!(queue.take().iter().filter(|(_, is_down)| *is_down).count(), 1);
        assert_eq!(controls.interrupted().unwrap_err().code(), Code::Unavailable);
        tap(&mut controls, 21).await;
        assert_eq!(queue.take(), [(21, true), (21, false)]);
        assert_eq!(controls.finished().unwrap_err().code(), Code::ResourceExhausted);
    }

    #[tokio::test]
    async fn held_keys_and_buttons_are_released_when_the_viewer_leaves() {
        let (queue, gate) = (Queue::default(), open_gate());
        let mut controls = Controls::new(&queue, &gate);
        controls.key(KeyEvent { code: 7, down: true }).await;
        controls
            .pointer(PointerEvent { x: 1, y: 1, buttons: 1 }, ScreenSize { width: 8, height: 8 });
        drop(controls);
        assert_eq!(queue.take(), [(7, true), (0, true), (7, false), (0, false)]);
    }
}
