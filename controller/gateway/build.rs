//! Embeds the built web console, with a plain and a compressed copy of each file. If `web/dist` is missing, the
//! controller has no web console. Also lists the pages of the manual.

use std::collections::BTreeSet;
use std::error::Error;
use std::io::Write;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;

fn main() -> Result<(), Box<dyn Error>> {
    let root = Path::new(&std::env::var("CARGO_MANIFEST_DIR")?).join("../..");
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    println!("cargo::rerun-if-changed=../../web/dist");
    embed_console(&root.join("web/dist"), &out)?;
    println!("cargo::rerun-if-changed=../../docs/SUMMARY.md");
    list_manual(&root.join("docs"), &out)
}

/// Writes a macro that embeds the summary, the pages that it links to, and their images. Only the crate that uses the
/// macro is compiled again when a page changes.
fn list_manual(docs: &Path, out: &Path) -> Result<(), Box<dyn Error>> {
    let summary = std::fs::read_to_string(docs.join("SUMMARY.md"))?;
    let links = summary.split("](").skip(1).filter_map(|rest| rest.split_once(".md)"));
    let mut files = BTreeSet::new();
    for page in links.map(|(page, _)| page).chain(["SUMMARY"]) {
        let page = PathBuf::from(format!("{page}.md"));
        for image in std::fs::read_to_string(docs.join(&page))?.split("](").skip(1) {
            let image = image.split(')').next().filter(|target| target.ends_with(".png"));
            files.extend(image.map(|image| page.with_file_name(image)));
        }
        files.insert(page);
    }
    let mut table = String::new();
    for name in files {
        let file = docs.join(&name);
        if name.extension().is_some_and(|extension| extension == "png") {
            println!("cargo::rerun-if-changed={}", file.display());
        }
        table += &format!("({name:?}, include_bytes!({file:?})),\n");
    }
    let code = format!(
        "/// Embeds the pages of the manual, for [`install_manual`].\n\
         #[macro_export]\nmacro_rules! manual_pages {{ () => {{ &[\n{table}] }} }}\n"
    );
    Ok(std::fs::write(out.join("manual.rs"), code)?)
}

fn embed_console(dist: &Path, out: &Path) -> Result<(), Box<dyn Error>> {
    let mut files = Vec::new();
    if dist.is_dir() {
        find_files(dist, &mut files)?;
    }
    files.sort();
    let mut table = String::new();
    for (number, file) in files.iter().enumerate() {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(&std::fs::read(file)?)?;
        let gzip = out.join(format!("{number}.gz"));
        std::fs::write(&gzip, encoder.finish()?)?;
        let path = Path::new("/").join(file.strip_prefix(dist)?);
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
