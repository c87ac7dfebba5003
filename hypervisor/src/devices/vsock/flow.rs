//! Credit-based flow control for one connection (virtio 1.2, 5.10.6.3). No I/O.
//!
//! Both sides keep wrapping byte counters, and advertise their buffer size and how many bytes they have consumed.
//! Sending more than the peer has space for resets the connection.

use super::packet::Header;

/// The size of a connection's buffer for data from the guest that the client has not accepted yet.
pub const BUFFER_BYTES: usize = 64 << 10;
/// A credit update is sent once this much buffer space has been freed, so that the guest never stalls while there
/// is space.
const CREDIT_UPDATE_BYTES: u32 = BUFFER_BYTES as u32 / 4;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flow {
    sent: u32,
    guest_buffer_bytes: u32,
    guest_passed: u32,
    taken: u32,
    passed: u32,
    /// The number of consumed bytes (`passed`) that was last reported to the guest.
    reported: u32,
}

impl Flow {
    /// Records the credit information that every packet from the guest carries.
    pub fn process_packet(&mut self, header: &Header) {
        self.guest_buffer_bytes = header.room;
        self.guest_passed = header.passed;
    }

    /// How many bytes the guest can accept. It is 0 if the guest claims to have consumed more than was sent.
    pub fn room(&self) -> usize {
        let under_way = self.sent.wrapping_sub(self.guest_passed);
        self.guest_buffer_bytes.saturating_sub(under_way) as usize
    }

    pub fn send(&mut self, len: usize) {
        self.sent = self.sent.wrapping_add(len as u32);
    }

    /// Counts `len` bytes received from the guest. Returns false if the guest exceeded its send credit.
    pub fn take(&mut self, len: usize) -> bool {
        let kept = self.taken.wrapping_sub(self.passed) as usize;
        self.taken = self.taken.wrapping_add(len as u32);
        kept + len <= BUFFER_BYTES
    }

    /// Counts `len` bytes as consumed from the buffer. Returns true if a credit update is due.
    pub fn pass(&mut self, len: usize) -> bool {
        self.passed = self.passed.wrapping_add(len as u32);
        self.passed.wrapping_sub(self.reported) >= CREDIT_UPDATE_BYTES
    }

    /// Writes the host's credit information into a packet for the guest.
    pub fn tell(&mut self, header: &mut Header) {
        header.room = BUFFER_BYTES as u32;
        header.passed = self.passed;
        self.reported = self.passed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credit_is_enforced_in_both_directions() {
        let mut flow = Flow { sent: u32::MAX - 9, guest_passed: u32::MAX - 9, ..Flow::default() };
        assert_eq!(flow.room(), 0);
        flow.process_packet(&Header { room: 100, passed: u32::MAX - 9, ..Header::default() });
        assert_eq!(flow.room(), 100);
        flow.send(60);
        assert_eq!(flow.room(), 40, "the counters wrap around");
        flow.process_packet(&Header { room: 100, passed: 51, ..Header::default() });
        assert_eq!(flow.room(), 0, "the guest claims more than it received");
        assert!(flow.take(BUFFER_BYTES));
        assert!(!flow.take(1));
    }

    #[test]
    fn credit_update_is_due_before_the_guest_stalls() {
        let mut flow = Flow::default();
        assert!(flow.take(BUFFER_BYTES));
        assert!(!flow.pass(CREDIT_UPDATE_BYTES as usize - 1));
        assert!(flow.pass(1));
        let mut header = Header::default();
        flow.tell(&mut header);
        assert_eq!((header.room as usize, header.passed), (BUFFER_BYTES, CREDIT_UPDATE_BYTES));
        assert!(!flow.pass(1));
    }
}
