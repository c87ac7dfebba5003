//! Agreeing on a version and a security type (RFC 6143, sections 7.1 and 7.2, and appendix A).
//!
//! ```text
//!   Version --3.7, 3.8--> Choice --+--VNC authentication--> Response --> Done
//!       +---------3.3--------------+--None-------------------------------^
//! ```

use super::RfbError;

/// The protocol version, which the server sends first.
pub const VERSION: &[u8; 12] = b"RFB 003.008\n";
/// The security type without authentication.
pub const SECURITY_NONE: u8 = 1;
const SECURITY_VNC: u8 = 2;
const RESULT_OK: [u8; 4] = [0; 4];
const RESULT_FAILED: [u8; 4] = [0, 0, 0, 1];

/// The random bytes for VNC authentication, and the response expected from a viewer that has the password. Use each
/// challenge only once.
pub struct Challenge {
    pub bytes: [u8; 16],
    pub response: [u8; 16],
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Version,
    Choice,
    Response,
    Done,
}

/// The server's side of the handshake, from after it has sent [`VERSION`] until before ClientInit.
pub struct Handshake {
    step: Step,
    is_3_8: bool,
    challenge: Option<Challenge>,
}

impl Handshake {
    /// Starts a handshake. Without a challenge, the server offers the security type None.
    pub fn new(challenge: Option<Challenge>) -> Self {
        Self { step: Step::Version, is_3_8: false, challenge }
    }

    pub fn is_done(&self) -> bool {
        self.step == Step::Done
    }

    /// The length of the viewer's next message.
    pub fn expected_bytes(&self) -> usize {
        match self.step {
            Step::Version => VERSION.len(),
            Step::Choice => 1,
            Step::Response => 16,
            Step::Done => 0,
        }
    }

    /// Handles the viewer's next message, and appends the reply to `reply`. There may be a reply to send even if this
    /// returns an error.
    pub fn step(&mut self, message: &[u8], reply: &mut Vec<u8>) -> Result<(), RfbError> {
        let security = if self.challenge.is_some() { SECURITY_VNC } else { SECURITY_NONE };
        match self.step {
            Step::Version => match minor_version(message).ok_or(RfbError::Version)? {
                minor @ (7 | 8) => {
                    reply.extend([1, security]);
                    (self.step, self.is_3_8) = (Step::Choice, minor == 8);
                }
                // The RFC treats all other versions as 3.3, in which the server alone chooses the security type.
                _ => {
                    reply.extend([0, 0, 0, security]);
                    self.begin_security(reply);
                }
            },
            Step::Choice if message == [security] => self.begin_security(reply),
            Step::Choice => return Err(self.refuse(RfbError::Security, reply)),
            Step::Response if self.challenge.as_ref().is_some_and(|it| message == it.response) => {
                reply.extend(RESULT_OK);
                self.step = Step::Done;
            }
            Step::Response => return Err(self.refuse(RfbError::Password, reply)),
            Step::Done => {}
        }
        Ok(())
    }

    fn begin_security(&mut self, reply: &mut Vec<u8>) {
        match &self.challenge {
            Some(challenge) => reply.extend(challenge.bytes),
            None if self.is_3_8 => reply.extend(RESULT_OK),
            None => {}
        }
        self.step = if self.challenge.is_some() { Step::Response } else { Step::Done };
    }

    fn refuse(&self, error: RfbError, reply: &mut Vec<u8>) -> RfbError {
        reply.extend(RESULT_FAILED);
        if self.is_3_8 {
            write_text(&error.to_string(), reply);
        }
        error
    }
}

fn minor_version(message: &[u8]) -> Option<u16> {
    let digits = message.strip_prefix(b"RFB 003.")?.strip_suffix(b"\n")?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Appends a text after its length.
pub(super) fn write_text(text: &str, output: &mut Vec<u8>) {
    output.extend((text.len() as u32).to_be_bytes());
    output.extend(text.bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(has_password: bool, messages: &[&[u8]]) -> (Vec<u8>, Result<bool, RfbError>) {
        let challenge = has_password.then_some(Challenge { bytes: [7; 16], response: [9; 16] });
        let (mut handshake, mut reply) = (Handshake::new(challenge), Vec::new());
        let result = messages.iter().try_for_each(|message| {
            assert_eq!(handshake.expected_bytes(), message.len());
            handshake.step(message, &mut reply)
        });
        (reply, result.map(|()| handshake.is_done()))
    }

    #[test]
    fn the_handshake_follows_the_clients_rfb_version() {
        assert_eq!(run(false, &[b"RFB 003.003\n"]), (vec![0, 0, 0, 1], Ok(true)));
        assert_eq!(run(false, &[b"RFB 003.005\n"]), (vec![0, 0, 0, 1], Ok(true)));
        assert_eq!(run(false, &[b"RFB 003.007\n", &[1]]), (vec![1, 1], Ok(true)));
        assert_eq!(run(false, &[VERSION, &[1]]), (vec![1, 1, 0, 0, 0, 0], Ok(true)));
        assert_eq!(run(false, &[b"GET / HTTP/1"]), (vec![], Err(RfbError::Version)));
    }

    #[test]
    fn only_the_correct_response_authenticates() {
        let accepted = [&[0, 0, 0, 2][..], &[7; 16], &RESULT_OK].concat();
        assert_eq!(run(true, &[b"RFB 003.003\n", &[9; 16]]), (accepted, Ok(true)));
        assert_eq!(run(true, &[VERSION, &[2]]).1, Ok(false));
        assert_eq!(run(true, &[VERSION, &[SECURITY_NONE]]).1, Err(RfbError::Security));
        let (reply, result) = run(true, &[VERSION, &[2], &[8; 16]]);
        assert_eq!(result, Err(RfbError::Password));
        assert!(reply.ends_with(b"\0\0\0\x01\0\0\0\x0ewrong password"));
    }
}
