//! Reads files with public SSH keys.
//!
//! Errors never quote the file, because it may be a secret that was given by mistake.

use std::path::{Path, PathBuf};

use bellwether_cloud_init::ssh_keys::{has_private_key, parse};
use bellwether_input::read_text;
use bellwether_types::text::shell_word;

use crate::exit::Failure;

const KEYS_MAX: usize = 32;
const GIVE_A_KEY: &str =
    "give a public key, such as ~/.ssh/id_ed25519.pub; `ssh-keygen -t ed25519` creates one";

/// The distinct keys in these files, as lines for `authorized_keys`.
pub fn read_all(paths: &[PathBuf]) -> Result<Vec<String>, Failure> {
    let mut keys = Vec::new();
    for path in paths {
        for key in read(path)? {
            if !keys.contains(&key) {
                keys.push(key);
            }
            if keys.len() > KEYS_MAX {
                return Err(Failure::usage(format!("a VM can have at most {KEYS_MAX} SSH keys"))
                    .remedy("give fewer, or list them in a #cloud-config file for --user-data"));
            }
        }
    }
    Ok(keys)
}

fn read(path: &Path) -> Result<Vec<String>, Failure> {
    let bad = |why: &str| Failure::usage(format!("SSH key file {}: {why}", path.display()));
    let text = read_text(path).map_err(|error| bad(&error.to_string()).remedy(GIVE_A_KEY))?;
    if has_private_key(&text) {
        let private = shell_word(path);
        let public = shell_word(format!("{}.pub", path.display()));
        return Err(bad("this is a private key, which must stay on your machine").remedy(format!(
            "give its public key, usually {public}; `ssh-keygen -y -f {private}` prints it"
        )));
    }
    match parse(&text).into_iter().collect::<Result<Vec<_>, _>>() {
        Ok(keys) if keys.is_empty() => Err(bad("it contains no key").remedy(GIVE_A_KEY)),
        Ok(keys) => Ok(keys),
        Err(line) => {
            Err(bad(&format!("line {line} is not exactly one complete public key"))
                .remedy(GIVE_A_KEY))
        }
    }
}
