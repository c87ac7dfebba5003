//! `cargo xtask package`: builds the Debian packages.
//!
//! ```text
//! contents   which file is in which package       libraries  what the programs need
//! trial      installs them in a scratch directory  deb        a tree becomes a package
//! ```
//!
//! Control files and maintainer scripts are in `deploy/debian/`, units in `deploy/systemd/`.

mod clients;
mod contents;
mod deb;
mod libraries;
mod trial;

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::command::{Profile, build_programs, is_installed, output, root, run};
use contents::{PACKAGES, Package, Source};
use deb::Tree;

/// Make the Debian packages that users install.
///
/// Builds the programs and packs them, without root, into target/package/: bellwether-controller,
/// bellwether-agent (with VMM, fencer and demo) and bellwether-cli (bell). See docs/howto/install.md.
/// The Terraform provider, the Ansible collection and the PowerShell module each get a .tar.gz there.
/// The same commit, toolchain and directory give the same bytes; SOURCE_DATE_EPOCH sets the time that
/// is used instead of the commit's.
#[derive(clap::Args)]
pub struct Args {
    /// Pack the debug build, which is quicker to make and has failpoints: for the lab
    #[arg(long)]
    debug: bool,
    /// Install the packages into a scratch directory, and verify the systemd units; also run lintian if it is installed
    #[arg(long)]
    check: bool,
    /// Install, upgrade and purge the packages with apt, in new Debian 12 and 13 systems; needs root
    #[arg(long)]
    apt: bool,
    /// Print the paths of the packages as one JSON object on standard output
    #[arg(long)]
    json: bool,
}

const MAINTAINER: &str = "The Bellwether authors <maintainers@bellwether.invalid>";
const ARCHITECTURE: &str = "amd64";
/// The sections of `docs/` that users read. The developers' pages are not shipped.
const MANUAL_SECTIONS: [&str; 4] = ["explanation", "howto", "reference", "tutorial"];
/// The package that ships the manual. The others recommend it.
const MANUAL_PACKAGE: &str = "bellwether-cli";
const MANUAL_DIRECTORY: &str = "/usr/share/doc/bellwether";
const POWERSHELL_DIRECTORY: &str = "/usr/share/bellwether/powershell/Bellwether";
/// The tools that packaging runs, each with the Debian package that provides it.
const TOOLS: [(&str, &str); 4] =
    [("dpkg-deb", "dpkg"), ("strip", "binutils"), ("readelf", "binutils"), ("gzip", "gzip")];

/// The settings that all packages of one run share.
struct Release {
    version: String,
    /// The timestamp for all packaged files, in seconds since 1970.
    epoch: String,
    /// Compression options for dpkg-deb. Non-release packages are used at once, so they favour speed.
    compression: &'static [&'static str],
    /// The directory of the built programs.
    programs: PathBuf,
    /// The directory in which the staging trees and packages are made.
    place: PathBuf,
}

pub fn run_command(args: &Args) -> Result<()> {
    let (release, packages) = make(if args.debug { Profile::Dev } else { Profile::Release })?;
    if args.check {
        trial::check(&packages, &release.place.join("trial"))?;
    }
    if args.apt {
        trial::with_apt(&packages)?;
    }
    report(&packages, &clients::pack(&release)?, &release.version, args.json);
    Ok(())
}

/// Builds the packages for the lab, and returns their directory.
pub fn make_for_lab(profile: Profile) -> Result<PathBuf> {
    Ok(make(profile)?.0.place)
}

fn make(profile: Profile) -> Result<(Release, Vec<PathBuf>)> {
    if let Some((program, package)) = TOOLS.iter().find(|(program, _)| !is_installed(program)) {
        bail!("`{program}` is missing; apt-get install {package}");
    }
    build(profile)?;
    let release = Release::read(profile)?;
    let packages = PACKAGES.iter().map(|package| release.pack(package)).collect::<Result<_>>()?;
    Ok((release, packages))
}

fn report(packages: &[PathBuf], clients: &[PathBuf], version: &str, json: bool) {
    if json {
        println!(
            "{}",
            serde_json::json!({ "version": version, "packages": packages, "clients": clients })
        )
    } else {
        packages.iter().chain(clients).for_each(|path| println!("{}", path.display()))
    }
}

fn build(profile: Profile) -> Result<()> {
    let mut programs: Vec<&str> = PACKAGES.iter().flat_map(Package::programs).collect();
    programs.extend((profile != Profile::Lab).then_some(clients::PROVIDER));
    if profile != Profile::Release {
        programs.extend(["bellwether-lab", "bellwether-lab-agent"]);
    }
    build_programs(profile, &programs)
}

impl Release {
    fn read(profile: Profile) -> Result<Self> {
        let epoch = match std::env::var("SOURCE_DATE_EPOCH") {
            Ok(epoch) => epoch,
            Err(_) => git(&["log", "-1", "--format=%ct"])
                .context("set SOURCE_DATE_EPOCH where there is no git repository")?,
        };
        let programs = profile.directory();
        let place = programs.join(match profile {
            Profile::Lab => "package",
            Profile::Release | Profile::Dev => "../package",
        });
        fs::create_dir_all(&place).with_context(|| format!("make {}", place.display()))?;
        let place = place.canonicalize()?;
        let compression: &[&str] = match profile {
            Profile::Release => &["-Zxz"],
            Profile::Dev | Profile::Lab => &["-Zgzip", "-z1"],
        };
        Ok(Self { version: version(&epoch)?, epoch, compression, programs, place })
    }

    fn pack(&self, package: &Package) -> Result<PathBuf> {
        let tree = Tree::new(self.place.join("tree").join(package.name))?;
        for (source, at) in package.files {
            self.place_file(&tree, *source, at)
                .with_context(|| format!("{at} of {}", package.name))?;
        }
        for directory in package.directories {
            tree.directory(directory)?;
        }
        self.add_documents(&tree, package)?;
        self.add_control(&tree, package)?;
        self.remove_older(package)?;
        let name = format!("{}_{}_{ARCHITECTURE}.deb", package.name, self.version);
        let deb = self.place.join(name);
        tree.pack(&deb, &self.epoch, self.compression)?;
        Ok(deb)
    }

    fn place_file(&self, tree: &Tree, source: Source, at: &str) -> Result<()> {
        match source {
            Source::File(path) => tree.file(at, &fs::read(root().join(path))?, 0o644),
            Source::Script(path) => tree.file(at, &fs::read(root().join(path))?, 0o755),
            Source::Program(name) => {
                tree.file(at, &fs::read(self.programs.join(name))?, 0o755)?;
                run(Command::new("strip").arg("--strip-unneeded").arg(tree.path(at)))
            }
            Source::Output(name, words) => {
                let text = output(Command::new(self.programs.join(name)).args(words))?;
                tree.file(at, text.as_bytes(), 0o644)
            }
            Source::Manual(name, section) => {
                let words = ["--manual-page", &section.to_string(), &self.date("+%Y-%m-%d")?];
                let page = output(Command::new(self.programs.join(name)).args(words))?;
                tree.file(at, page.as_bytes(), 0o644)?;
                compress(tree, at)
            }
        }
    }

    /// Adds the files that every package must have in /usr/share/doc.
    fn add_documents(&self, tree: &Tree, package: &Package) -> Result<()> {
        let directory = format!("/usr/share/doc/{}", package.name);
        if package.name == MANUAL_PACKAGE {
            for page in pages()? {
                let at = format!("{MANUAL_DIRECTORY}/{}", page.display());
                tree.file(&at, &fs::read(root().join("docs").join(&page))?, 0o644)?;
            }
            for file in fs::read_dir(root().join("powershell/Bellwether"))? {
                let file = file?;
                let at = format!("{POWERSHELL_DIRECTORY}/{}", file.file_name().display());
                tree.file(&at, &fs::read(file.path())?, 0o644)?;
            }
        }
        let copyright = fs::read(root().join("deploy/debian/copyright"))?;
        tree.file(&format!("{directory}/copyright"), &copyright, 0o644)?;
        let changelog = format!(
            "bellwether ({}) unstable; urgency=medium\n\n  * See CHANGELOG.md of the source.\n\n \
             -- {MAINTAINER}  {}\n",
            self.version,
            self.date("-R")?
        );
        let at = format!("{directory}/changelog.gz");
        let plain = at.trim_end_matches(".gz");
        tree.file(plain, changelog.as_bytes(), 0o644)?;
        compress(tree, plain)
    }

    fn add_control(&self, tree: &Tree, package: &Package) -> Result<()> {
        let directory = root().join("deploy/debian").join(package.name);
        let template = fs::read_to_string(directory.join("control"))?;
        let programs: Vec<PathBuf> =
            package.programs().map(|name| self.programs.join(name)).collect();
        let libraries = libraries::dependencies(programs.iter().map(PathBuf::as_path))?;
        let control = self.control(&template, &libraries, tree.kib()?);
        tree.file("/DEBIAN/control", control.as_bytes(), 0o644)?;
        for script in ["postinst", "prerm", "postrm"] {
            if let Ok(text) = fs::read(directory.join(script)) {
                tree.file(&format!("/DEBIAN/{script}"), &text, 0o755)?;
            }
        }
        let settings: String = package.settings().map(|at| format!("{at}\n")).collect();
        if settings.is_empty() {
            Ok(())
        } else {
            tree.file("/DEBIAN/conffiles", settings.as_bytes(), 0o644)
        }
    }

    /// Builds the control file from the template, with the build's own fields inserted after the first line.
    fn control(&self, template: &str, libraries: &str, kib: u64) -> String {
        let (first, rest) = template.split_once('\n').unwrap_or((template, ""));
        format!(
            "{first}\nSource: bellwether\nVersion: {}\nArchitecture: {ARCHITECTURE}\n\
             Maintainer: {MAINTAINER}\nInstalled-Size: {kib}\nSection: admin\nPriority: optional\n{}",
            self.version,
            rest.replace("${shlibs}", libraries)
        )
    }

    /// Removes older builds, so that a pattern such as `bellwether-agent_*.deb` matches one file.
    fn remove_older(&self, package: &Package) -> Result<()> {
        let prefix = format!("{}_", package.name);
        for entry in fs::read_dir(&self.place)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(&prefix) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    fn date(&self, format: &str) -> Result<String> {
        let at = format!("--date=@{}", self.epoch);
        let text = output(Command::new("date").args(["--utc", &at, format]).env("LC_ALL", "C"))?;
        Ok(text.trim().to_owned())
    }
}

/// The workspace's version. Between releases it includes the date and the commit, so that each build is newer than the
/// last and older than the next release.
fn version(epoch: &str) -> Result<String> {
    let base = env!("CARGO_PKG_VERSION");
    if git(&["tag", "--points-at", "HEAD"]).is_ok_and(|tags| tags.contains(&format!("v{base}"))) {
        return Ok(base.to_owned());
    }
    let at = format!("--date=@{epoch}");
    let day = output(Command::new("date").args(["--utc", &at, "+%Y%m%d.%H%M%S"]))?;
    let commit = git(&["rev-parse", "--short=8", "HEAD"]).unwrap_or_else(|_| "unknown".to_owned());
    Ok(format!("{base}~{}.{commit}", day.trim()))
}

fn git(words: &[&str]) -> Result<String> {
    Ok(output(Command::new("git").args(words).current_dir(root()))?.trim().to_owned())
}

/// The users' pages, relative to `docs/`.
fn pages() -> Result<Vec<PathBuf>> {
    let (docs, mut found) = (root().join("docs"), Vec::new());
    for section in MANUAL_SECTIONS {
        deb::collect(&docs.join(section), &mut found)?;
    }
    found.iter().map(|page| Ok(page.strip_prefix(&docs)?.to_owned())).collect()
}

fn compress(tree: &Tree, at: &str) -> Result<()> {
    run(Command::new("gzip").args(["-9", "--no-name", "--force"]).arg(tree.path(at)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_file_has_the_fields_computed_by_the_build() {
        let release = Release {
            version: "1.2~3".into(),
            epoch: "0".into(),
            compression: &[],
            programs: PathBuf::new(),
            place: PathBuf::new(),
        };
        for package in PACKAGES {
            let path = root().join("deploy/debian").join(package.name).join("control");
            let control = release.control(&fs::read_to_string(path).unwrap(), "libc6 (>= 2.34)", 7);
            let first = format!("Package: {}\nSource: bellwether\nVersion: 1.2~3\n", package.name);
            assert!(control.starts_with(&first), "{control}");
            assert!(control.contains("Depends: libc6 (>= 2.34)"), "{control}");
            assert!(!control.contains("${"), "{control}");
        }
    }

    #[test]
    fn the_shipped_manual_links_only_to_itself() {
        let docs = root().join("docs");
        let pages: Vec<PathBuf> = pages().unwrap().iter().map(|page| docs.join(page)).collect();
        for page in pages.iter().filter(|page| page.extension().is_some_and(|it| it == "md")) {
            for link in crate::links::of(page) {
                assert!(pages.contains(&link.file), "{}: {}", page.display(), link.file.display());
            }
        }
    }
}
