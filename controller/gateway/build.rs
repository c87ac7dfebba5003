//! Embeds the built web console, with a plain and a compressed copy of each file. If `web/dist` is missing, the
//! controller has no web console.

use std::error::Error;
use std::io::Write;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;

fn main() -> Result<(), Box<dyn Error>> {
    let dist = Path::new(&std::env::var("CARGO_MANIFEST_DIR")?).join("../../web/dist");
    println!("cargo::rerun-if-changed=../../web/dist");
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    let mut files = Vec::new();
    if dist.is_dir() {
        find_files(&dist, &mut files)?;
    }
    files.sort();
    let mut table = String::new();
    for (number, file) in files.iter().enumerate() {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(&std::fs::read(file)?)?;
        let gzip = out.join(format!("{number}.gz"));
        std::fs::write(&gzip, encoder.finish()?)?;
        let path = Path::new("/").join(file.strip_prefix(&dist)?);
        table += &format!("({path:?}, include_bytes!({file:?}), include_bytes!({gzip:?})),\n");
    }
    Ok(std::fs::write(out.join("assets.rs"), format!("&[\n{table}]\n"))?)
}

fn find_files(directory: &Path, found: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() { find_files(&path, found)? } else { found.push(path) }
    }
    Ok(())
}
