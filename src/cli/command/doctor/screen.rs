//! Formats the findings of `regent doctor` as text or JSON. The text groups and truncates findings,
//! so that it stays short even with 1,000 services.

use regent_core::decide::doctor::FindingSeverity;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use super::gather::DoctorReport;

const LINE_WIDTH: usize = 100;
/// Maximum number of findings shown for each finding code without `--all`.
const MAX_SHOWN_PER_CODE: usize = 5;

pub fn as_json(checkup: &DoctorReport) -> Value {
    let finding = |it: &v1::Finding| {
        json!({
            "code": it.code,
            "problem": (!it.problem.is_empty()).then_some(&it.problem),
            "severity": it.severity,
            "service": (!it.service.is_empty()).then_some(&it.service),
            "what": it.what,
            "fix": it.fix,
        })
    };
    json!({
        "severity": checkup.worst_severity().map_or("ok", FindingSeverity::as_str),
        "complete": checkup.is_complete,
        "services": checkup.services,
        "ignored": checkup.ignored_count,
        "findings": Value::from_iter(checkup.findings.iter().map(finding)),
    })
}

pub fn as_text(checkup: &DoctorReport, shows_all: bool) -> String {
    let (mut text, mut notes) = (wrap_text("", &headline(checkup)), Vec::new());
    for group in checkup
        .findings
        .chunk_by(|a, b| (&a.code, &a.problem, &a.severity) == (&b.code, &b.problem, &b.severity))
    {
        let label = match FindingSeverity::parse(&group[0].severity) {
            FindingSeverity::Note if !shows_all => {
                notes.push(group[0].code.as_str());
                continue;
            }
            FindingSeverity::Unchecked => "NOT CHECKED".to_owned(),
            severity => severity.as_str().to_uppercase(),
        };
        let v1::Finding { code, problem, .. } = &group[0];
        let detail = if problem.is_empty() || problem == code { "" } else { problem };
        text += &format!("\n{}\n", format!("{label} [{code}] {detail}").trim_end());
        let shown = if shows_all { group } else { &group[..group.len().min(MAX_SHOWN_PER_CODE)] };
        for same_fix in shown.chunk_by(|a, b| a.fix == b.fix) {
            for it in same_fix {
                let colon = if it.service.is_empty() { "" } else { ": " };
                text += &wrap_text("  ", &format!("{}{colon}{}", it.service, it.what));
            }
            text += &wrap_text("  Fix: ", &same_fix[0].fix);
        }
        if shown.len() < group.len() {
            text += &format!("  and {} more (--all shows them)\n", group.len() - shown.len());
        }
    }
    if !notes.is_empty() {
        text += "\n";
        text += &wrap_text("", &format!("Notes (--all shows them): {}", notes.join(", ")));
    }
    text
}

fn pluralize(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn headline(checkup: &DoctorReport) -> String {
    let [critical, warnings, unchecked, _] = FindingSeverity::ALL.map(|severity| {
        checkup
            .findings
            .iter()
            .filter(|it| FindingSeverity::parse(&it.severity) == severity)
            .count()
    });
    let parts = [
        (!checkup.is_complete, "INCOMPLETE".to_owned()),
        (checkup.is_complete && critical + warnings == 0, "no problem found".to_owned()),
        (critical > 0, format!("{critical} critical")),
        (warnings > 0, pluralize(warnings, "warning")),
        (unchecked > 0, format!("{} not possible", pluralize(unchecked, "check"))),
        (checkup.ignored_count > 0, format!("{} ignored", checkup.ignored_count)),
    ];
    let parts = Vec::from_iter(parts.into_iter().filter_map(|(holds, part)| holds.then_some(part)));
    let services = pluralize(checkup.services.len(), "service");
    format!(
        "Examined {services} and {}: {}.",
        pluralize(checkup.coordinator_count, "coordinator"),
        parts.join(", ")
    )
}

/// Word-wraps `sentence` after the prefix `lead`, keeping a command in backticks on one line if it
/// fits. Line breaks in the input become spaces, so that untrusted text cannot pose as a separate
/// finding.
fn wrap_text(lead: &str, sentence: &str) -> String {
    let indent = lead.len().max(4);
    let mut words = Vec::<String>::new();
    for word in sentence.split_whitespace() {
        let is_open = |it: &&mut String| {
            it.matches('`').count() % 2 == 1 && indent + it.len() + word.len() < LINE_WIDTH
        };
        match words.last_mut().filter(is_open) {
            Some(command) => *command += &format!(" {word}"),
            None => words.push(word.to_owned()),
        }
    }
    let (mut text, mut width) = (lead.to_owned(), lead.len());
    for (at, word) in words.iter().enumerate() {
        let length = word.chars().count();
        if at > 0 && width + 1 + length > LINE_WIDTH {
            text += &format!("\n{}", " ".repeat(indent));
            width = indent;
        } else if at > 0 {
            text.push(' ');
            width += 1;
        }
        text += word;
        width += length;
    }
    text + "\n"
}

#[cfg(test)]
mod tests {
    use regent_core::decide::doctor::{BackupOrDrillFinding, DoctorFinding};
    use regent_core::decide::summary::{self, Code, HealthProblem};
    use regent_rpc::convert::doctor::finding_to_proto;

    use super::*;

    fn fleet(finding: &DoctorFinding) -> DoctorReport {
        let services = Vec::from_iter((0..1_000).map(|at| format!("s{at}")));
        let findings = services.iter().map(|name| finding_to_proto(name, finding)).collect();
        DoctorReport {
            findings,
            services,
            coordinator_count: 3,
            ignored_count: 0,
            is_complete: true,
        }
    }

    #[test]
    fn a_sound_fleet_takes_three_lines_and_a_common_finding_eleven() {
        assert_eq!(
            as_text(&fleet(&DoctorFinding::Recovery(BackupOrDrillFinding::PastGaps)), false),
            "Examined 1000 services and 3 coordinators: no problem found.\n\n\
             Notes (--all shows them): archive_past_gap\n"
        );
        let troubled = fleet(&DoctorFinding::Recovery(BackupOrDrillFinding::BackupsUnchecked));
        assert_eq!([false, true].map(|all| as_text(&troubled, all).lines().count()), [11, 1_005]);
    }

    #[test]
    fn each_problem_code_is_a_finding_with_the_severity_of_the_list() {
        for code in Code::all().filter(|it| it.severity() != summary::ProblemSeverity::Ok) {
            let checkup = fleet(&DoctorFinding::Listed(HealthProblem::new(
                code,
                "the fact".into(),
                "the step".into(),
            )));
            let word = if code.severity() == summary::ProblemSeverity::Critical {
                "critical"
            } else {
                "warning"
            };
            let (text, json) = (as_text(&checkup, false), as_json(&checkup));
            assert!(text.contains(code.as_str()) && text.contains(&word.to_uppercase()), "{text}");
            assert_eq!([&json["findings"][0]["problem"], &json["severity"]], [code.as_str(), word]);
        }
    }

    #[test]
    fn a_long_text_fits_and_cannot_begin_a_line_of_its_own() {
        let text =
            wrap_text("  ", &format!("x\nCRITICAL {}`regent explain s`", "word ".repeat(15)));
        assert!(
            text.starts_with("  x CRITICAL") && text.ends_with("word\n    `regent explain s`\n")
        );
        assert!(
            wrap_text("", &format!("`{}", "word ".repeat(90)))
                .lines()
                .all(|it| it.len() <= LINE_WIDTH)
        );
    }
}
