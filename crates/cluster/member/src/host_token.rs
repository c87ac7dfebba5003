//! Host tokens: everything that `bell join` needs, in one string.
//!
//! ```text
//! bwh1:<cluster ID>:<controllers>:<base64url of the storage path>:<agent token>:<controller token>:<checksum>
//! ```
//!
//! A cluster with managed Ceph adds `<whether it has the default storage>:<base64url of its network>` before the checksum.
//! One whose default storage is a LUN adds `lun` after that.
//! As in a join token, the checksum detects copying mistakes, not forgery.

use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bellwether_types::ClusterId;
use bellwether_types::network::Cidr;
use ring::digest::{SHA256, digest};

use crate::MemberError;

const PREFIX: &str = "bwh1:";
const LUN_FIELD: &str = ":lun";
/// The size of the checksum, which is written as eight base64 characters.
const CHECKSUM_BYTES: usize = 6;
/// The longest token of any kind, in bytes: two join tokens and a path of the greatest length.
pub const TOKEN_LEN_MAX: usize = 16 << 10;

/// A join token for each role, and the facts about the cluster that a host checks before it joins.
#[derive(Clone, PartialEq, Eq)]
pub struct HostToken {
    pub cluster: ClusterId,
    /// How many controllers the cluster had when the token was made.
    pub controllers: usize,
    /// The cluster's default storage.
    pub storage: PathBuf,
    pub agent_token: String,
    pub controller_token: String,
    pub ceph: Option<CephOffer>,
    /// Whether the default storage is a LUN, which the host mounts only after it has joined.
    pub has_default_on_lun: bool,
}

/// The facts that a joining host needs about the cluster's managed Ceph.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CephOffer {
    /// Whether the default storage is on it, so that the host cannot see that storage before it has joined.
    pub has_default: bool,
    pub network: Option<Cidr>,
}

impl HostToken {
    /// Whether a text has the prefix of a host token, as opposed to a join token for a single role.
    pub fn is_meant(text: &str) -> bool {
        text.trim_start().starts_with(PREFIX)
    }

    /// The text that an administrator copies. It contains secrets.
    pub fn to_text(&self) -> String {
        let Self {
            cluster,
            controllers,
            storage,
            agent_token,
            controller_token,
            ceph,
            has_default_on_lun,
        } = self;
        let storage = URL_SAFE_NO_PAD.encode(storage.as_os_str().as_bytes());
        let mut covered =
            format!("{PREFIX}{cluster}:{controllers}:{storage}:{agent_token}:{controller_token}");
        covered.extend(ceph.map(|it| {
            let network = it.network.map(|it| URL_SAFE_NO_PAD.encode(it.to_string()));
            format!(":{}:{}", it.has_default, network.unwrap_or_default())
        }));
        if *has_default_on_lun {
            covered += LUN_FIELD;
        }
        format!("{covered}:{}", checksum(&covered))
    }

    fn from_fields(fields: &str) -> Option<Self> {
        let without_lun = fields.strip_suffix(LUN_FIELD);
        let fields: Vec<_> = without_lun.unwrap_or(fields).split(':').collect();
        let [cluster, controllers, storage, agent, controller, ref ceph @ ..] = fields[..] else {
            return None;
        };
        let decode = |text: &str| String::from_utf8(URL_SAFE_NO_PAD.decode(text).ok()?).ok();
        let ceph = match ceph {
            [] => None,
            [has_default, network] => Some(CephOffer {
                has_default: has_default.parse().ok()?,
                network: decode(network)?.parse().ok(),
            }),
            _ => return None,
        };
        let storage = decode(storage)?;
        Some(Self {
            ceph,
            has_default_on_lun: without_lun.is_some(),
            cluster: cluster.parse().ok()?,
            controllers: controllers.parse().ok()?,
            storage: Some(PathBuf::from(storage)).filter(|path| path.is_absolute())?,
            agent_token: agent.to_owned(),
            controller_token: controller.to_owned(),
        })
    }
}

impl FromStr for HostToken {
    type Err = MemberError;

    fn from_str(text: &str) -> Result<Self, MemberError> {
        let bad = |reason: &str| MemberError::BadToken { reason: reason.to_owned() };
        if text.len() > TOKEN_LEN_MAX {
            return Err(bad("it is too long"));
        }
        // A terminal may have broken the line; white space is never part of a token.
        let text: String = text.split_whitespace().collect();
        let (covered, _) = text
            .rsplit_once(':')
            .filter(|(covered, sum)| *sum == checksum(covered))
            .ok_or_else(|| bad("it is damaged or incomplete (its checksum does not match)"))?;
        covered
            .strip_prefix(PREFIX)
            .and_then(Self::from_fields)
            .ok_or_else(|| bad("its contents are malformed"))
    }
}

impl fmt::Debug for HostToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostToken").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

fn checksum(covered: &str) -> String {
    URL_SAFE_NO_PAD.encode(&digest(&SHA256, covered.as_bytes()).as_ref()[..CHECKSUM_BYTES])
}

#[cfg(test)]
mod tests {
    use bellwether_types::text::shell_word;

    use super::*;

    fn token() -> HostToken {
        HostToken {
            ceph: Some(CephOffer { has_default: true, network: "fd00::/64".parse().ok() }),
            cluster: "01890a5d-ac96-774b-bcce-b302099a8057".parse().unwrap(),
            has_default_on_lun: true,
            controllers: 2,
            storage: "/srv/it's: $(mine)".into(),
            agent_token: "bw1.agent-secret.sum".into(),
            controller_token: "bw1.controller_secret.sum".into(),
        }
    }

    #[test]
    fn a_token_is_one_shell_word_and_survives_line_breaks() {
        let text = token().to_text();
        assert_eq!(shell_word(&text), text);
        let broken = format!(" {}\r\n{}\n", &text[..40], &text[40..]);
        assert!(HostToken::is_meant(&broken) && !HostToken::is_meant("bw1.agent-secret.sum"));
        assert_eq!(broken.parse::<HostToken>().unwrap(), token());
        assert!(!format!("{:?}", token()).contains("secret"));
    }

    #[test]
    fn every_truncation_and_changed_character_is_noticed() {
        let text = token().to_text();
        for at in 0..text.len() {
            assert!(text[..at].parse::<HostToken>().is_err(), "cut at {at}");
            let other = if &text[at..=at] == "3" { "4" } else { "3" };
            let changed = format!("{}{other}{}", &text[..at], &text[at + 1..]);
            assert!(changed.parse::<HostToken>().is_err(), "changed at {at}");
        }
        let relative = HostToken { storage: "srv".into(), ..token() }.to_text();
        assert!(relative.parse::<HostToken>().is_err());
    }
}
