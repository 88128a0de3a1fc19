//! Tests the suite's subcommands that need no test cluster.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

fn suite(verb: &str, run: &Path) -> Output {
    Command::new(env!("CARGO_BIN_EXE_regent-jepsen")).arg(verb).arg(run).output().unwrap()
}

/// The records of a real run with one history of `lease`, in which the second holder has this epoch.
fn run_with(second: u64) -> PathBuf {
    let run = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("verbs-{second}"));
    fs::create_dir_all(&run).unwrap();
    let records = Path::new(env!("CARGO_MANIFEST_DIR")).join("report/testdata/format-1");
    for entry in fs::read_dir(records).unwrap().flatten() {
        fs::copy(entry.path(), run.join(entry.file_name())).unwrap();
    }
    let lines =
        [("invoke", 5), ("ok", 5), ("invoke", second), ("ok", second)].into_iter().enumerate();
    let line = |(at, (kind, revision))| {
        let op = serde_json::json!({
            "index": at, "time": at, "process": 0, "type": kind, "f": "held", "epoch": [1, revision],
        });
        format!("{op}\n")
    };
    fs::write(run.join("lease.jsonl"), lines.map(line).collect::<String>()).unwrap();
    run
}

#[test]
fn a_run_is_judged_from_its_files_and_the_exit_code_is_its_verdict() {
    let (thin, wrong) = (run_with(6), run_with(4));
    assert_eq!(suite("check", &thin).status.code(), Some(2), "it has no role change");
    let checked = suite("check", &wrong);
    assert_eq!(checked.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&checked.stdout).contains("lease/epoch-order"));
    assert!(fs::read_to_string(wrong.join("report.html")).unwrap().contains("id=violation-0"));
    assert_eq!(suite("check", &thin.join("nothing")).status.code(), Some(3));
}

#[test]
fn clean_removes_no_directory_that_is_no_lab() {
    let run = run_with(7);
    assert_eq!(suite("clean", &run).status.code(), Some(3));
    assert!(run.join("run.json").exists());
}
