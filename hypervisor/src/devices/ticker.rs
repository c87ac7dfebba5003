//! A timer thread that lets a device raise its interrupt at a deadline, but only while the vCPU gate is open.

use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{io, thread};

use crate::base::gate::Gate;

/// A device with a timer.
pub trait Timed: Send + Sync + 'static {
    /// Advances the device to the current time. Returns the delay until its next possible interrupt, if any.
    fn tick(&self) -> Option<Duration>;
    fn ticker(&self) -> &Ticker;
}

/// The device's handle to the thread, which ends when the device is dropped.
#[derive(Default)]
pub struct Ticker(OnceLock<SyncSender<()>>);

impl Ticker {
    /// Starts the timer thread. If the thread finds the vCPU gate closed, it forgets the device's next deadline. So
    /// call [`Self::reschedule`] whenever the gate opens.
    pub fn start<D: Timed>(name: &str, device: &Arc<D>, gate: Arc<Gate>) -> io::Result<()> {
        let (sender, changes) = sync_channel(1);
        let _started_before = device.ticker().0.set(sender);
        let device = Arc::downgrade(device);
        let run = move || {
            let mut next = None;
            while wait(&changes, next) {
                next = gate.try_enter(None).and_then(|_pass| device.upgrade()?.tick());
            }
        };
        thread::Builder::new().name(name.into()).spawn(run).map(drop)
    }

    /// Wakes the thread, so that it asks the device for a new deadline.
    pub fn reschedule(&self) {
        if let Some(sender) = self.0.get() {
            let _asked_already = sender.try_send(());
        }
    }
}

/// Waits for a reschedule or the timeout. Returns false if the device has been dropped.
fn wait(changes: &Receiver<()>, longest: Option<Duration>) -> bool {
    match longest {
        Some(longest) => changes.recv_timeout(longest) != Err(RecvTimeoutError::Disconnected),
        None => changes.recv().is_ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::gate::Hold;

    struct Clock(Ticker, SyncSender<()>);

    impl Timed for Clock {
        fn tick(&self) -> Option<Duration> {
            let _full = self.1.try_send(());
            Some(Duration::from_millis(1))
        }

        fn ticker(&self) -> &Ticker {
            &self.0
        }
    }

    #[test]
    fn a_device_ticks_only_while_the_gate_is_open() {
        const LONG: Duration = Duration::from_secs(60);
        let (gate, (sender, ticks)) = (Arc::new(Gate::new()), sync_channel(1));
        let clock = Arc::new(Clock(Ticker::default(), sender));
        Ticker::start("test", &clock, Arc::clone(&gate)).unwrap();
        gate.release(Hold::NotStarted);
        clock.0.reschedule();
        (0..3).for_each(|_| ticks.recv_timeout(LONG).unwrap());
        gate.hold(Hold::Save);
        assert!(gate.wait_disks_idle(LONG));
        ticks.try_iter().for_each(drop);
        clock.0.reschedule();
        drop(clock);
        assert_eq!(ticks.recv_timeout(LONG), Err(RecvTimeoutError::Disconnected));
    }
}
