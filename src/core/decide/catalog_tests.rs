//! Tests the catalog.
//!
//! Generates the table of problem codes in docs/problems.md, and rewrites it if `UPDATE=1` is set.
//! The rows, their order, the severities and the alerts come from [`Code`]. The meaning and advice
//! of each code are written by hand on that page, and are preserved.

use std::collections::BTreeSet;

use super::{Code, FindingCode, ProblemSeverity};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/problems.md");
const BEGIN: &str = "<!-- begin codes -->\n";
const END: &str = "<!-- end codes -->\n";
const HEADER: &str = "| Code | Severity | Alert | Meaning | What to do |\n|---|---|---|---|---|\n";

/// The last two cells of a code's row in the existing table.
fn description(table: &str, code: Code) -> Option<&str> {
    let row = table.lines().find(|line| line.starts_with(&format!("| `{}` |", code.as_str())))?;
    row.splitn(4, " | ").nth(3)
}

fn row(table: &str, code: Code) -> String {
    let (word, severity) = (code.as_str(), code.severity());
    let alert =
        code.alert_kind().map_or("none".to_owned(), |alert| format!("`{}`", alert.as_str()));
    let description = description(table, code)
        .unwrap_or_else(|| panic!("add a row for `{word}` to docs/problems.md"));
    format!("| `{word}` | {severity} | {alert} | {description}\n")
}

#[test]
fn the_manual_lists_each_code_with_its_severity_and_its_alert() {
    let page = std::fs::read_to_string(PAGE).expect("the page is readable");
    let (before, rest) = page.split_once(BEGIN).expect("the table has its first mark");
    let (table, after) = rest.split_once(END).expect("the table has its last mark");
    let rows: String = Code::all().map(|code| row(table, code)).collect();
    let generated = format!("{before}{BEGIN}\n{HEADER}{rows}\n{END}{after}");
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(PAGE, generated).expect("the page is writable");
    } else {
        assert!(generated == page, "the table of docs/problems.md is outdated; run `make fix`");
    }
}

#[test]
fn only_a_remark_has_no_alert() {
    for code in Code::all() {
        assert_eq!(
            code.alert_kind().is_none(),
            code.severity() == ProblemSeverity::Ok,
            "{}",
            code.as_str()
        );
    }
}

#[test]
fn no_word_appears_twice() {
    let doctor_only = FindingCode::DOCTOR_ONLY.iter().map(|code| code.as_str());
    let mut seen = BTreeSet::new();
    for word in Code::all().map(Code::as_str).chain(doctor_only) {
        assert!(seen.insert(word), "`{word}` appears twice");
    }
}

#[test]
fn the_manual_lists_each_doctor_only_code_with_its_usual_severity() {
    let page = include_str!("../../../docs/doctor.md");
    for code in FindingCode::DOCTOR_ONLY {
        let start = format!("| `{}` | {}", code.as_str(), code.severity());
        assert!(page.contains(&start), "docs/doctor.md needs a row that starts with: {start}");
    }
}
