//! Renders `report.html`, a single file with the verdict, the timeline and the evidence for each
//! violation.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use regent_checkers::Workload;

use crate::records::{Files, LOGS, Seen};
use crate::timeline;
use crate::verdict::{Verdict, counted, counts_of, seconds};

/// Lines of logs that are this near to a violation are shown with it.
const NEAR_MS: u64 = 200;
const MOST_LINES: usize = 200;
const DAY_MS: u64 = 86_400_000;
const STYLE: &str = "body{font:14px sans-serif;margin:1.5em;color:#222}
.wide,pre{overflow-x:auto} pre{background:#f6f6f6;padding:.5em}
td,th{text-align:left;vertical-align:top;padding:2px 14px 2px 0} .pass{color:#283}
.violation{color:#e00} .void,.broken{color:#b60}";

/// Text as HTML.
pub(crate) fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

fn table<const N: usize>(head: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let mut html = format!("<table><tr><th>{}", head.join("<th>"));
    for row in rows {
        let _ = write!(html, "\n<tr><td>{}", row.map(|cell| escaped(&cell)).join("<td>"));
    }
    html + "</table>\n"
}

/// The page of the run in `dir`.
pub fn html(dir: &Path, files: &Files, verdict: &Verdict) -> String {
    let (outcome, plan) = (verdict.outcome, escaped(&files.run.subject.plan));
    let mut html = format!(
        "<!doctype html><html lang=en><meta charset=utf-8><title>{outcome}: {plan}</title>\
         <style>{STYLE}</style><h1><span class={outcome}>{outcome}</span>: {plan}</h1>\n"
    );
    html += &summary(files, verdict);
    let _ = write!(
        html,
        "<h2>Timeline</h2><div class=wide>{}</div>",
        timeline::svg(files, verdict, &BTreeMap::new())
    );
    let logs = if verdict.findings().next().is_some() { logs(dir) } else { BTreeMap::new() };
    for (number, (workload, finding)) in verdict.findings().enumerate() {
        let name = workload.map_or("cluster", Workload::name);
        let (rule, text, at) =
            (escaped(&finding.rule), escaped(&finding.text), seconds(finding.time));
        let history = workload.and_then(|it| files.histories.get(&it));
        let line =
            |index: &u64| serde_json::to_string(history?.get(usize::try_from(*index).ok()?)?).ok();
        let lines = escaped(&finding.lines.iter().filter_map(line).collect::<Vec<_>>().join("\n"));
        let at_ms = (files.run.began_unix_ms + finding.time / 1_000_000) % DAY_MS;
        let near = logs.range((at_ms.saturating_sub(NEAR_MS), 0)..(at_ms + NEAR_MS, 0));
        let near: Vec<&str> = near.take(MOST_LINES).map(|(_, line)| line.as_str()).collect();
        let _ = write!(
            html,
            "<h2 id=violation-{number} class=violation>{name}/{rule} at {at} s</h2>\
             <p>{text}<pre>{lines}</pre>\
             <details><summary>Logs within {NEAR_MS} ms</summary><pre>{}</pre></details>",
            escaped(&near.join("\n"))
        );
    }
    let checks = verdict.checks.iter().map(|it| [it.workload.name().to_owned(), counts_of(it)]);
    html += &format!("<h2>Checkers</h2>{}", table(["workload", "counts"], checks));
    let hits = files.hits.iter().map(|hit| {
        let evidence = if hit.evidence.is_empty() {
            format!("none: {}", hit.missed)
        } else {
            hit.evidence.clone()
        };
        [
            seconds(hit.begun_ns),
            seconds(hit.ended_ns),
            hit.family.clone(),
            hit.what.clone(),
            evidence,
        ]
    });
    html +=
        &format!("<h2>Faults</h2>{}", table(["from", "to", "family", "fault", "evidence"], hits));
    let decisions = files.sightings.iter().filter(|it| it.what == Seen::Operation);
    let decisions = decisions.map(|it| [seconds(it.time), it.subject.clone(), it.state.clone()]);
    html + &format!("<h2>Decisions</h2>{}</html>\n", table(["seen", "of", "decision"], decisions))
}

fn summary(files: &Files, verdict: &Verdict) -> String {
    let (run, subject, floors) = (&files.run, &files.run.subject, &files.run.floors);
    let hits: u64 = verdict.hits.values().sum();
    let build = if subject.test_build { " (test build)" } else { "" };
    let mut rows = vec![
        (
            "role changes",
            format!("{} (a pass needs {})", verdict.role_changes, floors.role_changes),
        ),
        (
            "faults that hit",
            format!("{hits} (a pass needs {}): {}", floors.hits.max(1), counted(&verdict.hits)),
        ),
        ("mode", subject.mode.clone()),
        (
            "seed",
            Some(subject.seed)
                .filter(|seed| *seed > 0)
                .map(|it| it.to_string())
                .unwrap_or_default(),
        ),
        ("rule left out", subject.mutant.clone()),
        ("commit", subject.commit.clone()),
        ("binary", format!("{}{build}", subject.binary_sha256)),
        ("previous binary", subject.previous_sha256.clone()),
        ("again", run.replay.clone()),
        ("the suite failed", run.broken.clone()),
    ];
    rows.extend(verdict.gaps.iter().map(|gap| ("proves too little", gap.clone())));
    rows.extend(verdict.findings().map(|(_, finding)| ("violation", finding.text.clone())));
    let rows = rows.into_iter().filter(|(_, text)| !text.is_empty());
    table(["", ""], rows.map(|(name, text)| [name.to_owned(), text]))
}

/// The lines of all logs, by the millisecond of their day.
fn logs(dir: &Path) -> BTreeMap<(u64, usize), String> {
    let mut lines = BTreeMap::new();
    for entry in fs::read_dir(dir.join(LOGS)).into_iter().flatten().flatten() {
        let text = fs::read(entry.path()).unwrap_or_default();
        for line in String::from_utf8_lossy(&text).lines() {
            if let Some(at_ms) = time_of_day_ms(line) {
                lines.insert(
                    (at_ms, lines.len()),
                    format!("{}: {line}", entry.file_name().display()),
                );
            }
        }
    }
    lines
}

/// The first `HH:MM:SS.mmm` of a line. Regent and the lab's PostgreSQL both write UTC.
fn time_of_day_ms(line: &str) -> Option<u64> {
    line.match_indices(':').find_map(|(colon, _)| {
        let text = line.get(colon.checked_sub(2)?..colon + 10)?;
        let number = |from: usize, to: usize| text.get(from..to)?.parse::<u64>().ok();
        let second = (number(0, 2)? * 60 + number(3, 5)?) * 60 + number(6, 8)?;
        Some(second * 1_000 + number(9, 12)?)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_line_is_found_in_the_logs_of_regent_and_of_postgresql() {
        assert_eq!(
            time_of_day_ms(r#"{"timestamp":"2026-01-02T01:02:03.456789Z"}"#),
            Some(3_723_456)
        );
        assert_eq!(time_of_day_ms("2026-01-02 00:00:01.002 UTC [7] LOG:  ready"), Some(1_002));
        assert_eq!(time_of_day_ms("error: ünknown: 7"), None);
    }
}
