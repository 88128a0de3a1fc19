//! Builds the selftest's HTML report, for readers who do not know the fault-injection test suite.

use regent_checkers::Workload;
use regent_cli_base::page::{
    KeyFigure, ReportBlock, ReportOrigin, ReportPage, ReportSection, StatusColor, TimelineEvent,
    format_duration, pluralize,
};
use regent_report::records::{Files, Seen};
use regent_report::timeline::{self, EpochNames};
use regent_report::verdict::{FLOOR, counts_of, finds_planted};
use regent_report::{Outcome, Verdict};
use serde_json::json;

const NS_PER_MS: u64 = 1_000_000;

pub fn build_page(
    files: &Files,
    verdict: &Verdict,
    epochs: &EpochNames,
    origin: ReportOrigin,
) -> ReportPage {
    let run = &verdict.run;
    let (status, tone, result) = match verdict.outcome {
        Outcome::Pass => {
            ("passed", StatusColor::Good, "The cluster kept every guarantee that the test checks.")
        }
        Outcome::Violation => ("violation", StatusColor::Bad, "The cluster violated a guarantee."),
        Outcome::Void | Outcome::Broken => (
            "inconclusive",
            StatusColor::Warn,
            "The test found no violation, but did not exercise the cluster enough to pass.",
        ),
    };
    let (hits, acknowledged): (u64, u64) =
        (verdict.hits.values().sum(), verdict.acknowledged.values().sum());
    let course = format!(
        "The test clients ran for {}, with {}.",
        format_duration(run.ended_ns / NS_PER_MS),
        pluralize(hits, "injected fault")
    );
    let scope = match run.subject.mode.as_str() {
        "" => "It tested the coordinators, and no database.".to_owned(),
        mode => format!("It tested the coordinators, and a database in {mode} mode."),
    };
    let needs = |least: u64| format!("a pass needs at least {least}");
    let mut figures = vec![
        KeyFigure::new("Violations", verdict.findings().count().to_string(), "a pass allows none"),
        KeyFigure::new("Acknowledged requests", acknowledged.to_string(), "of all clients"),
        KeyFigure::new("Faults that took effect", hits.to_string(), needs(run.floors.hits.max(1))),
    ];
    if let least @ 1.. = run.floors.role_changes {
        figures.push(KeyFigure::new(
            "Changes of the primary",
            verdict.role_changes.to_string(),
            needs(least),
        ));
    }
    let mut sections = problem_sections(files, verdict);
    sections.extend([
        ReportSection::new(
            "Timeline",
            [ReportBlock::Picture(timeline::svg(files, verdict, epochs))],
        ),
        checks_section(verdict),
        ReportSection::new("Faults and decisions", [ReportBlock::Timeline(timeline_events(files))]),
    ]);
    ReportPage {
        title: "Selftest".to_owned(),
        status: status.to_owned(),
        tone,
        origin,
        began_at_ms: run.began_unix_ms,
        summary: vec![result.to_owned(), scope, course],
        figures,
        sections,
        data: json!({ "verdict": verdict }),
    }
}

fn problem_sections(files: &Files, verdict: &Verdict) -> Vec<ReportSection> {
    let mut all = Vec::new();
    for (number, (workload, finding)) in verdict.findings().enumerate() {
        let history = workload.and_then(|it| files.histories.get(&it));
        let lines = finding.lines.iter().filter_map(|index| {
            let op = history?.get(usize::try_from(*index).ok()?)?;
            Some([index.to_string(), json!(op).to_string()])
        });
        let rule = format!("{}/{}", workload.map_or("cluster", Workload::name), finding.rule);
        // The timeline graphic links to this section title.
        all.push(ReportSection::new(
            &format!("Violation {number}"),
            [
                ReportBlock::Notice(finding.text.clone()),
                ReportBlock::name_value_list([
                    ("Rule", rule),
                    ("After", format_duration(finding.time / NS_PER_MS)),
                ]),
                ReportBlock::table(["Line", "Recorded history"], lines),
                ReportBlock::text("In this history, epoch 0.N means PostgreSQL's timeline N."),
            ],
        ));
    }
    if !verdict.gaps.is_empty() {
        let gaps = verdict.gaps.iter().cloned().map(ReportBlock::Notice);
        all.push(ReportSection::new(
            "Why the test is incomplete",
            gaps.chain([ReportBlock::text(FLOOR)]),
        ));
    }
    all
}

const fn guarantee_text(workload: Workload) -> &'static str {
    match workload {
        Workload::Append => {
            "One primary at a time, and no acknowledged write lost beyond the loss bound"
        }
        Workload::Bank => "Every read sees whole transactions",
        Workload::Lease => "A lease has one holder at a time",
        Workload::Resource => "A client that has lost its lease cannot write",
        Workload::Election => "Elections are linearizable",
        Workload::Watch => "A watcher sees each change once, and in order",
        Workload::Routes => "A route never goes back to an older epoch (an earlier primary)",
        Workload::Audit => "The audit log's hashes verify, and it records every change once",
    }
}

fn checks_section(verdict: &Verdict) -> ReportSection {
    let rows = verdict.checks.iter().map(|check| {
        let result = match (check.findings.is_empty(), check.gaps.is_empty()) {
            (false, _) => "broken",
            (true, false) => "inconclusive",
            (true, true) => "kept",
        };
        let planted =
            finds_planted(check).map_or("not tried", |all| if all { "found" } else { "not found" });
        [check.workload.name(), guarantee_text(check.workload), result, planted, &counts_of(check)]
            .map(str::to_owned)
    });
    let planted = ReportBlock::text(
        "Planted errors test the checker, and not the cluster. Each checker also gets a copy of the \
         recorded history with deliberate errors, and must find them.",
    );
    let head = ["Checker", "Guarantee", "Result", "Planted errors", "Counts"];
    ReportSection::new("Checks", [ReportBlock::table(head, rows), planted])
}

fn timeline_events(files: &Files) -> Vec<TimelineEvent> {
    let at = |ns: u64| files.run.began_unix_ms + ns / NS_PER_MS;
    let faults = files.hits.iter().map(|hit| TimelineEvent {
        at_ms: at(hit.begun_ns),
        took_ms: Some(hit.ended_ns.saturating_sub(hit.begun_ns) / NS_PER_MS),
        name: hit.what.clone(),
        text: match hit.evidence.as_str() {
            "" => format!("No effect: {}.", hit.missed),
            evidence => format!("Effect: {evidence}."),
        },
        tone: StatusColor::Warn,
    });
    let decisions =
        files.sightings.iter().filter(|it| it.what == Seen::Operation).map(|it| TimelineEvent {
            at_ms: at(it.time),
            name: format!("primary of {}", it.subject),
            text: format!("{}.", it.state),
            ..TimelineEvent::default()
        });
    let mut all: Vec<_> = faults.chain(decisions).collect();
    all.sort_by_key(|event| event.at_ms);
    all
}
