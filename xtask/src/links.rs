//! Checks that every relative link in the repository's Markdown files leads to a file, and to a heading in it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::{output, root};

pub struct Link {
    pub file: PathBuf,
    anchor: Option<String>,
}

/// The relative links of a page. Panics at one whose file does not exist.
pub fn of(page: &Path) -> Vec<Link> {
    let text = fs::read_to_string(page).unwrap();
    let targets = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    let link = |target: &str| {
        let (file, anchor) = target.split_once('#').map_or((target, None), |(a, b)| (a, Some(b)));
        let file = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
        let file = file.canonicalize().unwrap_or_else(|_| panic!("{}: {target}", page.display()));
        Link { file, anchor: anchor.map(str::to_owned) }
    };
    targets.filter(|target| !target.starts_with("http")).map(link).collect()
}

/// The anchors that GitHub derives from a page's headings.
fn anchors(page: &Path) -> Vec<String> {
    let anchor = |heading: &str| {
        let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.chars().filter(|it| it.is_alphanumeric() || "-_".contains(*it)).collect()
    };
    fs::read_to_string(page).unwrap().lines().filter(|it| it.starts_with('#')).map(anchor).collect()
}

#[test]
fn every_link_leads_to_a_page_and_a_heading() {
    let mut find = Command::new("find");
    find.arg(root()).args([
        "-name",
        "target",
        "-prune",
        "-o",
        "-name",
        "node_modules",
        "-prune",
        "-o",
        "-name",
        "*.md",
        "-print",
    ]);
    let mut broken = Vec::new();
    for page in output(&mut find).unwrap().lines() {
        for Link { file, anchor } in of(Path::new(page)) {
            if let Some(anchor) = anchor.filter(|anchor| !anchors(&file).contains(anchor)) {
                broken.push(format!("{page}: {}#{anchor}", file.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

/// mdBook leaves out a page that the summary does not list, and does not warn.
#[test]
fn the_site_has_every_page_of_the_manual() {
    let docs = root().join("docs");
    let listed: Vec<PathBuf> = of(&docs.join("SUMMARY.md")).into_iter().map(|it| it.file).collect();
    let mut find = Command::new("find");
    find.arg(&docs).args(["-name", "dev", "-prune", "-o", "-name", "*.md", "-print"]);
    let pages = output(&mut find).unwrap();
    let is_listed = |page: &str| listed.contains(&Path::new(page).canonicalize().unwrap());
    let missing: Vec<&str> =
        pages.lines().filter(|page| !page.ends_with("/SUMMARY.md") && !is_listed(page)).collect();
    assert!(missing.is_empty(), "add these to docs/SUMMARY.md: {missing:#?}");
}
