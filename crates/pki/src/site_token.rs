//! Site tokens: what an administrator copies to another cluster to pair the two.
//!
//! ```text
//! bws1.<base64url of the body>.<checksum>
//! body:  cluster ID, CA pin, secret and addresses, as text, separated by spaces
//! ```

use std::net::SocketAddr;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bellwether_types::ClusterId;
use zeroize::Zeroizing;

use crate::ca::CaPin;
use crate::token::{JoinSecret, checksum};

const PREFIX: &str = "bws1.";
const ADDRESSES_MAX: usize = 32;
const HOST_LEN_MAX: usize = 253;
const TEXT_LEN_MAX: usize = 16 * 1024;

/// Why a string is not a valid site token. No variant quotes the string.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SiteTokenError {
    #[error("this is not a site token; run `bell site invite` at the other site to get one")]
    Form,
    #[error("the site token is damaged; copy the whole token again")]
    Damaged,
}

/// An invitation to pair with a cluster.
#[derive(Clone, Debug)]
pub struct SiteToken {
    pub cluster: ClusterId,
    pub ca_pin: CaPin,
    pub secret: JoinSecret,
    /// The join port addresses of the inviting cluster's controllers; see [`check_site_addresses`].
    pub addresses: Vec<String>,
}

impl SiteToken {
    /// One line of text. It contains the secret: show it once, and never log it.
    pub fn to_text(&self) -> Zeroizing<String> {
        let (secret, addresses) = (self.secret.to_wire(), self.addresses.join(" "));
        let body =
            Zeroizing::new(format!("{} {} {} {addresses}", self.cluster, self.ca_pin, *secret));
        let mut text = Zeroizing::new(PREFIX.to_owned());
        URL_SAFE_NO_PAD.encode_string(body.as_bytes(), &mut text);
        Zeroizing::new(format!("{}.{}", *text, checksum(&text)))
    }

    fn decode(text: &str) -> Option<Self> {
        let (covered, _) = text.rsplit_once('.').filter(|(text, sum)| *sum == checksum(text))?;
        let body = Zeroizing::new(URL_SAFE_NO_PAD.decode(covered.strip_prefix(PREFIX)?).ok()?);
        let mut words = std::str::from_utf8(&body).ok()?.split(' ');
        let (cluster, ca_pin) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
        let secret = JoinSecret::from_wire(words.next()?).ok()?;
        let addresses: Vec<String> = words.map(str::to_owned).collect();
        check_site_addresses(&addresses).ok()?;
        Some(Self { cluster, ca_pin, secret, addresses })
    }
}

impl FromStr for SiteToken {
    type Err = SiteTokenError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // A terminal may have broken the line.
        let text = Zeroizing::new(text.split_whitespace().collect::<String>());
        if !text.starts_with(PREFIX) || text.len() > TEXT_LEN_MAX {
            return Err(SiteTokenError::Form);
        }
        Self::decode(&text).ok_or(SiteTokenError::Damaged)
    }
}

/// Checks that a site has a limited number of addresses, each of the form `HOST:PORT`.
pub fn check_site_addresses(addresses: &[String]) -> Result<(), String> {
    if !(1..=ADDRESSES_MAX).contains(&addresses.len()) {
        return Err(format!(
            "a site needs 1 to {ADDRESSES_MAX} addresses, not {}",
            addresses.len()
        ));
    }
    match addresses.iter().find(|address| !is_address(address)) {
        None => Ok(()),
        Some(address) => Err(format!(
            "`{}` is not an address; give HOST:PORT, such as dr.example.com:7402",
            address.escape_debug().take(80).collect::<String>()
        )),
    }
}

fn is_address(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    let is_name = (1..=HOST_LEN_MAX).contains(&host.len())
        && host.chars().all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '.');
    let is_port = port.len() <= 5 && port.parse::<u16>().is_ok_and(|port| port != 0);
    is_port && (is_name || address.parse::<SocketAddr>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> SiteToken {
        SiteToken {
            cluster: "01890a5d-ac96-774b-bcce-b302099a8057".parse().unwrap(),
            ca_pin: CaPin::from_bytes([7; 32]),
            secret: JoinSecret::generate().unwrap(),
            addresses: vec!["[::1]:7402".into(), "localhost:1".into()],
        }
    }

    #[test]
    fn a_token_survives_a_line_break() {
        let token = token();
        let text = token.to_text();
        let read: SiteToken = format!(" {}\n{}\n", &text[..70], &text[70..]).parse().unwrap();
        assert_eq!((read.cluster, read.ca_pin), (token.cluster, token.ca_pin));
        assert_eq!(read.secret.hash(), token.secret.hash());
        assert_eq!(read.addresses, token.addresses);
    }

    #[test]
    fn truncated_token_is_damaged_and_other_text_is_not_a_token() {
        let text = token().to_text();
        for len in PREFIX.len()..text.len() {
            assert_eq!(text[..len].parse::<SiteToken>().unwrap_err(), SiteTokenError::Damaged);
        }
        assert_eq!("bw1.a.b".parse::<SiteToken>().unwrap_err(), SiteTokenError::Form);
    }

    #[test]
    fn an_address_needs_a_host_and_a_port() {
        for bad in ["", "host", "host:", ":1", "host:0", "host:65536", "a b:1", "::1:7402"] {
            assert!(check_site_addresses(&[bad.into()]).is_err(), "{bad}");
        }
        assert!(check_site_addresses(&[]).is_err());
        assert!(check_site_addresses(&vec!["host:1".to_owned(); ADDRESSES_MAX + 1]).is_err());
    }
}
