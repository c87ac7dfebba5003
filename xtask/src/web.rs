//! Checks and builds the web console. Also installs the servers and tools that the `with_servers_*` tests need.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::command::{is_installed, output, root, run};
use crate::setup;

const NODE: [(&str, &[&str]); 2] = [("node", &["nodejs"]), ("npm", &["npm"])];
const BROWSER: [(&str, &[&str]); 1] = [("/usr/bin/chromium", &["chromium"])];
pub const CEPH: [(&str, &[&str]); 5] = [
    ("ceph-mgr", &["ceph-mgr"]),
    ("ceph-mon", &["ceph-mon", "ceph-common"]),
    ("ceph-osd", &["ceph-osd"]),
    ("ceph-mds", &["ceph-mds"]),
    ("ceph-fuse", &["ceph-fuse"]),
];
const SERVERS: [(&str, &[&str]); 6] = [
    ("radosgw", &["radosgw"]),
    ("/usr/sbin/slapd", &["slapd"]),
    ("/usr/share/doc/samba-ad-dc/copyright", &["samba-ad-dc", "samba-ad-provision"]),
    ("ldbmodify", &["ldb-tools"]),
    ("prometheus", &["prometheus"]),
    ("/usr/lib/python3/dist-packages/aiosmtpd/smtp.py", &["python3-aiosmtpd"]),
];

/// Check the web console's source, and rebuild web/dist.
///
/// web/dist is committed and embedded in the controller, so that `cargo build` needs no Node.js. Run this after
/// a change in web/ or in the API. `cargo xtask verify` fails if web/dist is out of date.
#[derive(clap::Args)]
pub struct Args {}

pub fn build() -> Result<()> {
    ensure_modules()?;
    run(&mut npm(&["run", "check"]))?;
    run(&mut npm(&["run", "build"]))
}

/// Checks types, lints and formatting, and that web/dist matches the source.
pub fn verify() -> Result<()> {
    ensure_modules()?;
    run(&mut npm(&["run", "check"]))?;
    let built = root().join("target/web-dist");
    run(npm(&["run", "build", "--", "--emptyOutDir", "--outDir"]).arg(&built))?;
    let mut diff = Command::new("diff");
    diff.args(["--recursive", "--brief"]).arg(built).arg(root().join("web/dist"));
    run(&mut diff).context("web/dist is out of date; run `cargo xtask web`")
}

fn npm(arguments: &[&str]) -> Command {
    let mut npm = Command::new("npm");
    npm.args(arguments).current_dir(root().join("web"));
    npm
}

fn ensure_modules() -> Result<()> {
    setup::ensure(&NODE)?;
    let modified = |name: &str| fs::metadata(root().join("web").join(name))?.modified();
    match (modified("package-lock.json"), modified("node_modules/.package-lock.json")) {
        (Ok(wanted), Ok(installed)) if installed >= wanted => Ok(()),
        _ => run(&mut npm(&["ci", "--no-audit", "--no-fund"])),
    }
}

/// Installs what the browser test needs.
pub fn ensure_browser() -> Result<()> {
    setup::ensure(&BROWSER)?;
    ensure_modules()
}

/// Installs Ceph, slapd, Samba, Prometheus, a mail server, schemathesis, Ansible, OpenTofu and PowerShell.
pub fn ensure_servers() -> Result<()> {
    setup::ensure(&CEPH)?;
    setup::ensure(&SERVERS)?;
    ensure_modules()?;
    let tools = root().join("target/tools");
    ensure_python_tool("schemathesis", "schemathesis>=4,<5")?;
    for program in ["ansible-playbook", "ansible-inventory", "ansible-doc"] {
        ensure_python_tool(program, "ansible-core>=2.14")?;
    }
    if !tools.join("bin/tofu").exists() && !is_installed("tofu") {
        setup::from_conda_forge("opentofu", &tools.join("opentofu"))?;
        symlink("../opentofu/bin/tofu", tools.join("bin/tofu")).context("link tofu")?;
    }
    ensure_powershell(&tools)
}

/// Installs a program from PyPI into target/tools. Returns the directory that has it.
pub fn ensure_python_tool(program: &str, requirement: &str) -> Result<PathBuf> {
    let (bin, python) = (root().join("target/tools/bin"), root().join("target/tools/python"));
    let (link, installed) = (bin.join(program), python.join("bin").join(program));
    // A virtual environment holds absolute paths, so a target directory that has moved needs a new one.
    if installed.exists() && fs::read_link(&link).is_ok_and(|path| path == installed) {
        return Ok(bin);
    }
    fs::create_dir_all(&bin).context("create target/tools/bin")?;
    setup::ensure(&[("/usr/share/doc/python3-venv/copyright", &["python3-venv"])])?;
    if output(Command::new(python.join("bin/pip")).arg("--version")).is_err() {
        run(Command::new("/usr/bin/python3").args(["-m", "venv", "--clear"]).arg(&python))?;
    }
    output(Command::new(python.join("bin/pip")).args(["install", requirement]))?;
    fs::remove_file(&link).ok();
    symlink(installed, link).with_context(|| format!("link {program}"))?;
    Ok(bin)
}

/// Installs PowerShell from conda-forge, because Debian has none. That build has to be told where .NET is.
fn ensure_powershell(tools: &Path) -> Result<()> {
    let script = tools.join("bin/pwsh");
    if script.exists() || is_installed("pwsh") {
        return Ok(());
    }
    ensure!(is_installed("micromamba"), "install PowerShell 7 (pwsh), or micromamba to fetch it");
    setup::from_conda_forge("powershell", &tools.join("powershell"))?;
    let text = "#!/bin/sh\nprefix=$(dirname \"$0\")/../powershell\n\
        export DOTNET_ROOT=\"$prefix/lib/dotnet\" POWERSHELL_TELEMETRY_OPTOUT=1 POWERSHELL_UPDATECHECK=Off\n\
        exec \"$prefix/bin/pwsh\" \"$@\"\n";
    fs::write(&script, text).context("write target/tools/bin/pwsh")?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).context("make pwsh executable")
}
