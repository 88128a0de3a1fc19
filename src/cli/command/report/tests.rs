//! Tests `regent report` on synthetic records. A report must find the relevant audit records, and
//! must show unknown values as unknown.

use std::cell::Cell;

use regent_core::reason;
use regent_core::role::{CompletenessProof, FencingProof};
use regent_rpc::convert::reason::reason_to_proto;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use super::compose::page;
use super::sources::ReportSources;
use super::trail;
use crate::error::CliError;

const ID: u64 = 700_000;

/// A region dies, an operator asks for the failover, and two people approve a loss.
fn failover() -> ReportSources {
    let stages = [("prepare", 3), ("fence", 20), ("promote", 21), ("repair", 22), ("done", 30)];
    let history = stages.map(|(phase, second)| v1::PhaseBegan {
        phase: phase.into(),
        revision: ID + second - 3,
        at_ms: second * 1_000,
    });
    let vote = |by: &str| v1::ApprovalVote {
        by: by.into(),
        reason: format!("{by} called"),
        unproven_fence: false,
    };
    let terms = v1::ApprovalTerms {
        votes: vec![vote("a"), vote("b")],
        asked_at_ms: 3_000,
        ..Default::default()
    };
    let answer = v1::ApprovalAnswer { granted: true, by: "b".into(), reason: "b called".into() };
    let operation = v1::Operation {
        service: "orders".into(),
        id: ID,
        kind: "failover".into(),
        verdict: "operator".into(),
        by: "operator/c".into(),
        from: "pg1".into(),
        to: "pg4".into(),
        out: FencingProof::HoldLapsed.as_str().into(),
        complete: CompletenessProof::Approved.as_str().into(),
        loss: Some(v1::Loss { ms: Some(6_000), bytes: None }),
        phase: "done".into(),
        over: true,
        history: history.into(),
        approval: Some(v1::Approval {
            answer: Some(answer),
            terms: Some(terms),
            ..Default::default()
        }),
        ..Default::default()
    };
    let outage = |operation, from_ms, until_ms| v1::recovery::Outage {
        time: Some(v1::TimeSpan { from_ms, until_ms }),
        detect_ms: 700,
        cause: "RegionDown".into(),
        operation,
        ..Default::default()
    };
    let recovery = Some(v1::RecoveryTargets { rto_ms: Some(20_000), rpo_ms: Some(5_000) });
    let recovery = v1::Recovery {
        service: "orders".into(),
        targets: Some(v1::TierTargets { recovery, ..Default::default() }),
        outages: vec![outage(ID, 1_000, 22_000), outage(0, 40_000, 99_000)],
        ..Default::default()
    };
    ReportSources { operation, recoveries: vec![recovery], ..ReportSources::default() }
}

fn rewound(sources: &mut ReportSources, instance: &str, count: u64) {
    let discarded = Some(v1::Discarded { count, ..Default::default() });
    sources
        .operation
        .measured_losses
        .push(v1::MeasuredLoss { instance: instance.into(), discarded });
}

#[track_caller]
fn says(sources: &ReportSources, words: &str) {
    let text = page(sources).markdown();
    assert!(text.contains(words), "{words:?} is not in\n{text}");
}

#[test]
fn the_summary_names_the_first_cause_the_approvers_and_the_missed_targets() {
    let report = page(&failover());
    assert_eq!(report.status, "done, missed a target");
    assert_eq!(
        report.summary,
        [
            "The primary's region stopped answering.",
            "The failover was started by operator/c.",
            "Approval was given by a and b.",
            "The primary moved from pg1 to pg4.",
            "The service took no writes for 21 s, which misses the RTO target of 20 s.",
            "Up to 6 s of acknowledged writes were at risk, which misses the RPO target of 5 s.",
            "The actual loss is not yet measured.",
        ]
    );
    let data = report.json();
    let events = data["timeline"]
        .as_array()
        .expect("well formed")
        .iter()
        .map(|it| it["event"].as_str().expect("well formed"));
    assert_eq!(
        events.collect::<Vec<_>>().join(", "),
        "outage began, detected, prepare, approval requested, fence, promote, repair, outage ended, done"
    );
    assert_eq!(data["impact"]["time_to_detect_ms"], 700);
    says(&failover(), "| a   | approved | a called |\n| b   | approved | b called |\n\n");
    says(&failover(), "No lost write: Not proven.");
}

#[test]
fn an_outage_whose_beginning_the_leader_missed_has_no_time_to_detect() {
    let mut sources = failover();
    sources.recoveries[0].outages[0].detect_ms = 0;
    assert_eq!(page(&sources).json()["impact"]["time_to_detect_ms"], Value::Null);
    says(&sources, "the outage was longer");
    sources.recoveries[0].outages[0].planned_ms = 2_000;
    assert_eq!(page(&sources).json()["impact"]["rto_met"], Value::Null);
}

#[test]
fn an_answer_comes_before_the_stage_that_it_begins() {
    let (mut sources, what) = (failover(), "approval.answered".to_owned());
    sources.trail.records.push(v1::AuditRecord { what, at_ms: 20_000, ..Default::default() });
    let events = &page(&sources).json()["timeline"];
    assert_eq!([&events[4]["event"], &events[5]["event"]], ["approval answered", "fence"]);
}

#[test]
fn a_repeated_record_of_a_promotion_is_explained() {
    let mut sources = failover();
    let record = v1::AuditRecord { what: "role.promoted".into(), ..Default::default() };
    sources.trail.records = vec![record; 2];
    says(&sources, "are one promotion");
}

#[test]
fn the_loss_is_exact_only_when_the_old_primary_is_counted() {
    let mut sources = failover();
    rewound(&mut sources, "pg2", 0);
    assert_eq!(page(&sources).json()["impact"]["discarded_transactions"], Value::Null);
    rewound(&mut sources, "pg3", 28);
    says(&sources, "The actual loss is at least 28 transactions.");
    rewound(&mut sources, "pg1", 30);
    says(&sources, "The actual loss is 30 transactions.");
}

#[test]
fn maintenance_does_not_count_and_a_loss_without_a_bound_meets_no_target() {
    let mut sources = failover();
    (sources.recoveries[0].outages[0].planned_ms, sources.operation.loss) = (1_000, None);
    let impact = &page(&sources).json()["impact"];
    assert_eq!((&impact["rto_met"], &impact["rpo_met"]), (&json!(true), &json!(false)));
}

#[test]
fn a_failover_without_a_grant_claims_no_figure_and_no_proof() {
    let mut sources = failover();
    sources.recoveries[0].outages.clear();
    let row = &mut sources.operation;
    (row.over, row.out, row.complete) = Default::default();
    row.history.truncate(1);
    let data = page(&sources).json();
    let known =
        data["impact"].as_object().expect("well formed").iter().filter(|(_, it)| !it.is_null());
    assert_eq!(known.map(|(name, _)| name.ends_with("_target_ms")).collect::<Vec<_>>(), [true; 2]);
    assert_eq!((&data["outcome"], &data["proofs"]), (&json!("running"), &Value::Null));
    says(&sources, "The time without writes is not yet measured");
    (sources.operation.over, sources.operation.phase) = (true, "given-up".into());
    says(&sources, "The failover was aborted.");
}

#[test]
fn a_restore_has_the_outage_of_its_time_and_claims_nothing_about_loss() {
    let mut sources = failover();
    let outage = &mut sources.recoveries[0].outages[0];
    (sources.operation.kind, outage.operation, outage.lost_ms) = ("restore".into(), 0, Some(0));
    says(&sources, "orders took no writes for 21 s");
    let text = page(&sources).markdown();
    assert!(!text.contains("lost") && !text.contains("0 ms"), "{text}");
}

#[test]
fn a_source_that_cannot_be_read_is_not_shown_as_empty() {
    let mut sources = ReportSources { recoveries: Vec::new(), ..failover() };
    let code = Some(tonic::Code::PermissionDenied);
    sources
        .read_errors
        .insert("outages", CliError { code, ..CliError::refused("cannot read them") });
    says(
        &sources,
        "> The report cannot read them: the certificate in use does not have that permission.",
    );
    says(&sources, "the target is unknown");
    assert_eq!(page(&sources).json()["outages"], Value::Null);
}

#[tokio::test]
async fn the_records_are_found_in_a_long_chain_with_a_late_loss_and_a_gap_is_noticed() {
    let mut sources = failover();
    rewound(&mut sources, "pg1", 30);
    let record = |number: u64| v1::AuditRecord {
        number,
        revision: 10 * number,
        resource: if number == 70_001 { "orders2" } else { "orders/pg1" }.into(),
        what: if number == 72_000 { "loss.measured" } else { "role.set" }.into(),
        why_reason: reason_to_proto(&reason!(rewind_after, id = ID)),
        ..Default::default()
    };
    for (oldest, numbers) in [(1, &[70_000, 70_002, 72_000][..]), (70_002, &[70_002, 72_000])] {
        let read_count = Cell::new(0);
        let list = |from: u64, limit: u64| {
            read_count.set(read_count.get() + limit);
            let from = from.max(oldest);
            std::future::ready(Ok((from..from + limit).map(record).collect()))
        };
        let trail = trail::search(&sources, 9_000_000, list).await.expect("well formed");
        assert_eq!(trail.records.iter().map(|it| it.number).collect::<Vec<_>>(), numbers);
        assert_eq!(trail.is_complete, oldest == 1);
        assert!(read_count.get() < 5_000);
    }
}
