//! Determines the Git commit that the binary is built from, for `--version`.
//!
//! Only the small binary crate receives the value, so a new commit does not rebuild any library.

use std::path::Path;
use std::process::Command;

/// Source paths of the binary. An uncommitted change under any of them marks the build as `dirty`.
const SOURCES: [&str; 8] = [
    "src",
    "proto",
    "vendor",
    "jepsen/checkers",
    "jepsen/clients",
    "jepsen/report",
    "Cargo.toml",
    "Cargo.lock",
];
/// Placeholder that `git archive` replaces with the commit hash, as configured in `.gitattributes`.
const ARCHIVE_COMMIT: &str = "$Format:%H$";
const SHORT_HASH_LEN: usize = 7;

fn git(args: &[&str]) -> Option<String> {
    // Without `safe.directory`, Git refuses a checkout that belongs to another user, for example
    // under sudo.
    let mut git = Command::new("git");
    let out =
        git.args(["-c", "safe.directory=*", "--no-optional-locks"]).args(args).output().ok()?;
    out.status.success().then(|| String::from_utf8_lossy(&out.stdout).trim().to_owned())
}

fn checkout_commit() -> Option<String> {
    // Require `.git` in this directory. Otherwise Git would report the commit of an enclosing
    // repository.
    Path::new(".git").exists().then_some(())?;
    let branch = git(&["rev-parse", "--symbolic-full-name", "HEAD"])?;
    for name in ["HEAD", "logs/HEAD", &branch] {
        let path = git(&["rev-parse", "--git-path", name])?;
        // Watch only existing files, because Cargo would rerun this script on every build for a
        // missing one.
        if Path::new(&path).exists() {
            println!("cargo:rerun-if-changed={path}");
        }
    }
    let commit = git(&["rev-parse", "HEAD"])?;
    let changes = git(&[&["status", "--porcelain", "--"], &SOURCES[..]].concat())?;
    Some(format!(
        "{}{}",
        commit.get(..SHORT_HASH_LEN)?,
        if changes.is_empty() { "" } else { ".dirty" }
    ))
}

fn main() {
    for source in SOURCES {
        println!("cargo:rerun-if-changed={source}");
    }
    let archived =
        (!ARCHIVE_COMMIT.starts_with('$')).then(|| ARCHIVE_COMMIT[..SHORT_HASH_LEN].to_owned());
    let commit = checkout_commit().or(archived).unwrap_or_else(|| "unknown".to_owned());
    println!("cargo:rustc-env=REGENT_COMMIT={commit}");
}
