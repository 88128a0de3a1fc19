//! Finds the commit that the program is built from, for `--version`.
//!
//! Only the binary's own small crate gets the value, so a new commit builds no library again.

use std::path::Path;
use std::process::Command;

/// The sources of the program. A change of them that is not committed makes the build `dirty`.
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
/// `git archive` fills this in (.gitattributes).
const ARCHIVE_COMMIT: &str = "$Format:%H$";
const SHORT_HASH_LEN: usize = 7;

fn git(args: &[&str]) -> Option<String> {
    // Without the setting, git refuses a checkout of another user, as under sudo.
    let mut git = Command::new("git");
    let out =
        git.args(["-c", "safe.directory=*", "--no-optional-locks"]).args(args).output().ok()?;
    out.status.success().then(|| String::from_utf8_lossy(&out.stdout).trim().to_owned())
}

fn checkout_commit() -> Option<String> {
    // Otherwise git would answer for a repository around this directory.
    Path::new(".git").exists().then_some(())?;
    let branch = git(&["rev-parse", "--symbolic-full-name", "HEAD"])?;
    for name in ["HEAD", "logs/HEAD", &branch] {
        let path = git(&["rev-parse", "--git-path", name])?;
        // Cargo runs the script each time for a file that does not exist.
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
