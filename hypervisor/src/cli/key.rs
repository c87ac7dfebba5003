//! Reads a cluster's state file encryption key for a standalone VMM.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use bellwether_statefile::StateKey;
use bellwether_types::hex;

/// Reads a key of 64 hexadecimal digits from a file. The file must not be accessible to other users.
pub fn read(path: &Path) -> Result<StateKey> {
    let text = || format!("--state-key {}", path.display());
    let mode = std::fs::metadata(path).with_context(text)?.permissions().mode();
    ensure!(
        mode & 0o077 == 0,
        "{}: the file is accessible to other users; run `chmod 600` on it",
        text()
    );
    parse(&bellwether_input::read_text(path).with_context(text)?).with_context(text)
}

fn parse(text: &str) -> Result<StateKey> {
    let Some(key) = hex::decode_array::<32>(text.trim()) else {
        bail!("a key has 64 hexadecimal digits; `bellwether-controller state-key` prints it");
    };
    Ok(StateKey::new(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_file_must_be_private_and_well_formed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("{}\n", "0aFf".repeat(16))).unwrap();
        let key = std::array::from_fn(|at| if at % 2 == 0 { 0x0a } else { 0xff });
        assert_eq!(read(file.path()).unwrap(), StateKey::new(key));
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o640)).unwrap();
        assert!(format!("{:#}", read(file.path()).unwrap_err()).contains("chmod 600"));
        for wrong in ["", "0a", &"0g".repeat(32), &"00".repeat(33)] {
            assert!(parse(wrong).unwrap_err().to_string().contains("64 hexadecimal"), "{wrong}");
        }
    }
}
