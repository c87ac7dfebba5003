//! A NIC driver that answers echo requests, one at a time.

use super::lane::{Lane, Place};
use super::transport::{DRIVER_OK, FEATURE_VERSION_1, Reason, Transport};
use crate::interrupts::{VECTOR_CONFIG, VECTOR_DISK};
use crate::{pci, println};
use bellwether_guest_logic::echo::Echo;

const RECEIVE: u16 = 0;
const TRANSMIT: u16 = 1;

static PLACES: [Place; 2] = [const { Place::new() }; 2];

pub struct Responder {
    receive: Lane,
    transmit: Lane,
    answered: u64,
}

impl Responder {
    /// Starts the driver. Returns `None` if there is no such NIC. Call it only once.
    pub fn start(index: usize) -> Option<Self> {
        Self::begin(super::net::find(index)?).inspect_err(|why| println!("warn net {why}")).ok()
    }

    fn begin(function: pci::Function) -> Result<Self, Reason> {
        let transport = Transport::begin(function, FEATURE_VERSION_1)?;
        // Any interrupt wakes the main loop, so the disk's vector serves.
        transport.route_interrupts(VECTOR_CONFIG, VECTOR_DISK)?;
        transport.share_queue_vector(TRANSMIT);
        let mut receive = Lane::new(&transport, RECEIVE, &PLACES[0])?;
        let transmit = Lane::new(&transport, TRANSMIT, &PLACES[1])?;
        transport.add_status(DRIVER_OK);
        receive.listen();
        Ok(Self { receive, transmit, answered: 0 })
    }

    pub fn drive(&mut self) {
        if !self.transmit.is_free() {
            return;
        }
        self.receive.receive(|packet| {
            if let Some(Echo { to, from, number, .. }) = Echo::decode(packet) {
                let previous = core::mem::replace(&mut self.answered, number);
                self.transmit.send(&Echo { to: from, from: to, number, previous }.encode());
            }
        });
    }
}
