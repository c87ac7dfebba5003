//! `bellwether-vmm selftest`: can this host run, save and restore VMs, and what does it lack?
//!
//! Each check uses the feature the way a real VM does, rather than reading a version number.

mod guest;
mod host;
mod image;
mod storage;

use std::fmt;
use std::path::Path;

use serde::Serialize;

/// The result of one check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckStatus {
    Ok,
    /// VMs run, but more slowly or with fewer features.
    Warning,
    /// VMs cannot run or migrate on this host.
    Failed,
}

/// A verdict and one sentence, which includes the remedy unless the verdict is ok.
#[derive(Debug, Serialize)]
pub struct Finding {
    pub verdict: CheckStatus,
    pub text: String,
}

impl Finding {
    fn ok(text: impl Into<String>) -> Self {
        Self { verdict: CheckStatus::Ok, text: text.into() }
    }

    fn warning(text: impl Into<String>) -> Self {
        Self { verdict: CheckStatus::Warning, text: text.into() }
    }

    fn failed(text: impl Into<String>) -> Self {
        Self { verdict: CheckStatus::Failed, text: text.into() }
    }
}

/// One named check and what it found.
#[derive(Debug, Serialize)]
pub struct Check {
    pub check: &'static str,
    #[serde(flatten)]
    pub finding: Finding,
}

/// All checks. The JSON form is described in docs/reference/vmm.md.
#[derive(Debug, Serialize)]
pub struct Report {
    /// True if no check failed.
    pub ok: bool,
    pub checks: Vec<Check>,
}

/// Runs every check; direct I/O is probed only if a directory is given.
///
/// The threads of the test VMs stay until the process ends.
pub fn run(directory: Option<&Path>) -> Report {
    let kvm = host::kvm();
    let guest = match kvm.verdict {
        CheckStatus::Failed => {
            Finding::failed("no guest can boot without KVM; fix the kvm check first")
        }
        _ => guest::check(),
    };
    let mut findings = vec![
        ("kvm", kvm),
        ("guest", guest),
        ("userfaultfd", host::userfaultfd()),
        ("io-uring", host::io_uring()),
        ("huge-pages", host::huge_pages()),
        ("tpm", host::tpm()),
    ];
    findings.extend(directory.map(|directory| ("direct-io", storage::direct_io(directory))));
    let ok = findings.iter().all(|(_, finding)| finding.verdict != CheckStatus::Failed);
    let checks = findings.into_iter().map(|(check, finding)| Check { check, finding });
    Report { ok, checks: checks.collect() }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:<13}{:<9}DETAILS", "CHECK", "VERDICT")?;
        self.checks.iter().try_for_each(|Check { check, finding }| {
            let verdict = match finding.verdict {
                CheckStatus::Ok => "ok",
                CheckStatus::Warning => "warning",
                CheckStatus::Failed => "failed",
            };
            writeln!(f, "{check:<13}{verdict:<9}{}", finding.text)
        })
    }
}
