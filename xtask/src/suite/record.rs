//! The committed record of the latest pass of each part.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use clap::ValueEnum;

use super::tested;
use crate::command::output;

pub const FILE: &str = "tests/passed.txt";
const HEADER: &str = "# The latest pass of each part of `cargo xtask test --full`, which writes this file.\n\
                      # part               commit                                   its VMs ran on\n";

/// What a part's VMs ran on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Platform {
    Kvm,
    Emulation,
    Lab,
    /// The part starts no VM.
    Nothing,
}

#[derive(PartialEq, Eq, Debug)]
pub struct Pass {
    pub commit: String,
    pub platform: Platform,
}

/// The record in one checkout.
pub struct Record {
    checkout: PathBuf,
}

impl Record {
    pub fn of(checkout: &Path) -> Self {
        Self { checkout: checkout.to_owned() }
    }

    fn git(&self, arguments: &[&str]) -> Command {
        let mut git = Command::new("git");
        git.current_dir(&self.checkout).args(arguments);
        git
    }

    fn commit_of(&self, revision: &str) -> Result<String> {
        let mut parse = self.git(&["rev-parse", "--quiet", "--verify", "--end-of-options"]);
        match output(parse.arg(format!("{revision}^{{commit}}"))) {
            Ok(commit) => Ok(commit.trim().to_owned()),
            Err(_) => {
                bail!("`{revision}` is no commit of this repository; give a commit, tag or branch")
            }
        }
    }

    /// The commit that is checked out, unless a file other than the record and its page differs from it.
    pub fn clean_commit(&self) -> Option<String> {
        let mut status = self.git(&["status", "--porcelain", "--", "."]);
        status.args([format!(":!{FILE}"), format!(":!{}", tested::PAGE)]);
        if !output(&mut status).ok()?.is_empty() {
            return None;
        }
        self.commit_of("HEAD").ok()
    }

    /// The passes at this revision or after it, in the history of the checkout.
    pub fn passes_since(&self, revision: &str) -> Result<BTreeMap<String, Pass>> {
        let since = self.commit_of(revision)?;
        let mut passes = self.read()?;
        passes.retain(|_, pass| {
            self.is_ancestor(&since, &pass.commit) && self.is_ancestor(&pass.commit, "HEAD")
        });
        Ok(passes)
    }

    fn is_ancestor(&self, earlier: &str, later: &str) -> bool {
        let mut git =
            self.git(&["merge-base", "--is-ancestor", "--end-of-options", earlier, later]);
        git.stderr(Stdio::null()).status().is_ok_and(|status| status.success())
    }

    pub fn add(&self, part: &str, pass: Pass) -> Result<()> {
        let mut passes = self.read()?;
        passes.insert(part.to_owned(), pass);
        tested::write(&self.checkout, &passes)?;
        let mut text = HEADER.to_owned();
        for (part, Pass { commit, platform }) in passes {
            let platform = platform.to_possible_value().context("a platform has no name")?;
            text += &format!("{part:<20} {commit} {}\n", platform.get_name());
        }
        let (path, staged) = (self.checkout.join(FILE), self.checkout.join(format!("{FILE}.new")));
        fs::write(&staged, text)
            .and_then(|()| fs::rename(&staged, path))
            .with_context(|| format!("write {FILE}"))
    }

    pub fn read(&self) -> Result<BTreeMap<String, Pass>> {
        let text =
            fs::read_to_string(self.checkout.join(FILE)).with_context(|| format!("read {FILE}"))?;
        let mut passes = BTreeMap::new();
        for line in text.lines().map(str::trim) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let words: Vec<&str> = line.split_whitespace().collect();
            if let [part, commit, platform] = words[..]
                && let Ok(platform) = Platform::from_str(platform, false)
            {
                passes.insert(part.to_owned(), Pass { commit: commit.to_owned(), platform });
            } else {
                bail!(
                    "{FILE}: `{line}` is not `PART COMMIT PLATFORM`; correct or delete that line"
                );
            }
        }
        Ok(passes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkout() -> (tempfile::TempDir, Record) {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("tests")).unwrap();
        fs::create_dir_all(directory.path().join("docs/reference")).unwrap();
        fs::write(directory.path().join(FILE), HEADER).unwrap();
        let record = Record::of(directory.path());
        output(&mut record.git(&["init", "--quiet"])).unwrap();
        (directory, record)
    }

    fn commit(record: &Record) -> String {
        output(&mut record.git(&["add", "."])).unwrap();
        let mut git =
            record.git(&["-c", "user.name=test", "-c", "user.email=test@example.invalid"]);
        output(git.args(["commit", "--allow-empty", "--no-gpg-sign", "--message=next"])).unwrap();
        record.clean_commit().unwrap()
    }

    fn pass(commit: &str, platform: Platform) -> Pass {
        Pass { commit: commit.to_owned(), platform }
    }

    #[test]
    fn only_the_latest_pass_is_kept_and_older_ones_are_missing() {
        let (_directory, record) = checkout();
        let [first, second, third] = [(); 3].map(|()| commit(&record));
        record.add("old", pass(&first, Platform::Lab)).unwrap();
        record.add("soak", pass(&first, Platform::Kvm)).unwrap();
        record.add("soak", pass(&second, Platform::Emulation)).unwrap();
        record.add("new", pass(&third, Platform::Nothing)).unwrap();
        record.add("rebased", pass(&"1".repeat(40), Platform::Kvm)).unwrap();

        let passes = record.passes_since("HEAD~1").unwrap();
        assert_eq!(Vec::from_iter(passes.keys()), ["new", "soak"]);
        assert_eq!(passes["soak"], pass(&second, Platform::Emulation));
        let error = record.passes_since("v9").unwrap_err().to_string();
        assert!(error.contains("`v9` is no commit"), "{error}");
    }

    #[test]
    fn a_checkout_with_changes_has_no_commit_to_record() {
        let (directory, record) = checkout();
        let head = commit(&record);
        record.add("soak", pass(&head, Platform::Kvm)).unwrap();
        assert_eq!(record.clean_commit(), Some(head));
        fs::write(directory.path().join("new.rs"), "").unwrap();
        assert_eq!(record.clean_commit(), None);
    }
}
