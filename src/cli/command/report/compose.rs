//! Assembles the post-mortem page: the summary, the sections in order, and the machine-readable
//! JSON data.

use std::collections::BTreeSet;

use regent_cli_base::page::{
    ReportBlock, ReportPage, ReportSection, StatusColor, TimelineEvent, format_date_time, pluralize,
};
use regent_core::role::FencingProof;
use regent_rpc::convert::string_enums::{Cause, OperationKind, Phase, WriteAvailability};
use regent_rpc::pb::v1;
use serde_json::{Map, Value, json};

use super::impact::{OperationImpact, Outage};
use super::sources::ReportSources;
use super::{sections, timeline, wording};
use crate::render::{approval_request, drill, json, role};

pub fn page(sources: &ReportSources) -> ReportPage {
    let (row, impact) = (&sources.operation, OperationImpact::of(sources));
    let events = timeline::events(sources, &impact);
    let mut page = match &sources.drill {
        Some(measured) => drill::report(measured, sources.origin.clone()),
        None => page_header(sources, &impact),
    };
    page.data = json_data(sources, &impact, &events);
    let sections = [
        Some(ReportSection::new("Timeline", [ReportBlock::Timeline(events)])),
        sections::services(sources),
        sections::outages(sources, &impact),
        sections::safety_proofs(row, &impact),
        sections::rewinds(row),
        Some(sections::approvals(sources)),
        sections::open_questions(row),
        Some(sections::operation_record(sources)),
        Some(sections::audit(sources)),
    ];
    page.sections.extend(sections.into_iter().flatten());
    page
}

fn outcome(row: &v1::Operation) -> &'static str {
    match row.phase() {
        _ if !row.over => "running",
        Phase::GivenUp => "aborted",
        Phase::Done => "done",
        _ => "missed",
    }
}

fn page_header(sources: &ReportSources, impact: &OperationImpact<'_>) -> ReportPage {
    let row = &sources.operation;
    let of = if row.service.is_empty() { "" } else { " of " };
    let mut title = format!("{} {}{of}{}", wording::operation_kind_noun(row), row.id, row.service);
    if let Some(first) = title.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    let (status, tone) = match row.phase() {
        phase if !row.over || phase == Phase::GivenUp => (outcome(row), StatusColor::Warn),
        Phase::Done if impact.has_missed_target() => ("done, missed a target", StatusColor::Bad),
        Phase::Done => ("done", StatusColor::Good),
        _ => ("missed its goal", StatusColor::Bad),
    };
    ReportPage {
        title,
        status: status.to_owned(),
        tone,
        origin: sources.origin.clone(),
        began_at_ms: sources.began_at_ms(),
        summary: summary(sources, impact),
        figures: impact.key_figures(),
        ..ReportPage::default()
    }
}

fn summary(sources: &ReportSources, impact: &OperationImpact<'_>) -> Vec<String> {
    let (row, mut all) = (&sources.operation, Vec::new());
    let kind = wording::operation_kind_noun(row);
    if row.kind() == OperationKind::Failover {
        // Prefer the outage record, which has the original cause even if an operator started the
        // failover.
        all.extend(wording::describe_cause(
            impact.main_outage.map_or(&row.verdict, |it| &it.row.cause),
        ));
    }
    all.push(match row.reason.as_str() {
        _ if row.kind() == OperationKind::Failover && row.verdict() != Cause::Operator => {
            "Regent started a failover.".to_owned()
        }
        "" => format!("The {kind} was started by {}.", starter(row)),
        reason => format!("The {kind} was started by {} ({reason}).", starter(row)),
    });
    all.extend(approval_sentences(sources));
    all.extend(result_sentences(row, impact));
    all.extend(impact.downtime_sentences());
    if impact.is_granted {
        all.extend(impact.data_loss_sentences());
    }
    if row.out == FencingProof::Approved.as_str() {
        all.push(format!(
            "There was no proof that {} had stopped, so any write that it accepted afterwards is \
             lost.",
            row.from
        ));
    }
    if let Some(health) =
        sources.health.as_ref().filter(|it| it.writes() == Some(WriteAvailability::Down))
    {
        let earlier = if health.since_exact { "" } else { " or earlier" };
        all.push(format!(
            "As of this draft, writes are down, since {}{earlier}.",
            format_date_time(health.since_ms)
        ));
    }
    all
}

fn starter(row: &v1::Operation) -> &str {
    if row.by.is_empty() { "an unrecorded caller" } else { &row.by }
}

fn approval_sentences(sources: &ReportSources) -> Vec<String> {
    let (mut yes, mut no, mut open_count) = (BTreeSet::new(), BTreeSet::new(), 0);
    for (_, asked) in sources.approvals() {
        match &asked.answer {
            Some(it) if it.granted => {
                yes.extend(sections::approval_answer_rows(asked).into_iter().map(|[by, ..]| by))
            }
            Some(it) => no.extend([it.by.clone()]),
            None => open_count += 1,
        }
    }
    let decided = [("given", yes), ("denied", no)].into_iter().filter(|(_, who)| !who.is_empty());
    let open = format!("Approvers have not decided {}.", pluralize(open_count, "request"));
    decided
        .map(|(said, who)| format!("Approval was {said} by {}.", Vec::from_iter(who).join(" and ")))
        .chain((open_count > 0).then_some(open))
        .collect()
}

fn result_sentences(row: &v1::Operation, impact: &OperationImpact<'_>) -> Vec<String> {
    let (kind, old, new) = (wording::operation_kind_noun(row), &row.from, &row.to);
    let mut all = Vec::new();
    if impact.is_granted {
        all.push(match row.history.iter().any(|stage| stage.phase() == Phase::Repair) {
            false => {
                format!(
                    "Regent chose {new} as the primary, but that instance has not confirmed its \
                     promotion."
                )
            }
            true if old == new => format!("The old primary {old} became primary again."),
            true => format!("The primary moved from {old} to {new}."),
        });
    } else if let Some(goal) = row.goal.as_ref().filter(|_| !role::is_role_change(row)) {
        all.push(format!("Its goal: {}.", goal.text));
    }
    let end = row.end.as_ref().map_or(&row.missed, |end| &end.text);
    let end = if end.is_empty() { String::new() } else { format!(": {end}") };
    all.extend(match row.phase() {
        Phase::Repair if !row.over && end.is_empty() => {
            Some("Some standbys are not yet replicating from the new primary.".to_owned())
        }
        _ if !row.over => {
            Some(format!("The {kind} is still running, in the stage {}{end}.", row.phase))
        }
        Phase::GivenUp => Some(format!("The {kind} was aborted{end}.")),
        Phase::Done => (!impact.is_granted).then(|| format!("The {kind} is done{end}.")),
        _ => Some(format!("The {kind} missed its goal{end}.")),
    });
    all
}

fn json_data(
    sources: &ReportSources,
    impact: &OperationImpact<'_>,
    events: &[TimelineEvent],
) -> Value {
    let (row, trail) = (&sources.operation, &sources.trail);
    let known = |at_ms: u64| (at_ms > 0).then_some(at_ms);
    let events = events.iter().map(|it| {
        json!({ "at_ms": known(it.at_ms), "event": it.name, "took_ms": it.took_ms, "text": it.text })
    });
    let approvals = sources.approvals().map(|(service, asked)| {
        let mut value = approval_request::as_json(asked);
        value["service"] = json!(service);
        value
    });
    let steps = sources.steps.iter().map(|it| {
        json!({ "service": it.service, "from": it.from, "to": it.to, "progress": it.progress })
    });
    let unread = sources.read_errors.iter().map(|(source, error)| {
        let is_denied = error.code == Some(tonic::Code::PermissionDenied);
        (
            (*source).to_owned(),
            json!({ "denied": is_denied, "text": sources.read_error_text(source) }),
        )
    });
    let if_read =
        |source: &str, value: Value| (!sources.read_errors.contains_key(source)).then_some(value);
    let records = Value::from_iter(trail.records.iter().map(json::audit_record));
    let proofs = json!({
        "out": wording::describe_fencing_proof(row),
        "complete": wording::describe_completeness_proof(row),
    });
    json!({
        "version": 1,
        "drafted_at_ms": sources.generated_at_ms,
        "ended_at_ms": sources.final_phase().and_then(|stage| known(stage.at_ms)),
        "outcome": outcome(row),
        "operation": role::operation_json(row),
        "impact": impact.as_json(),
        "timeline": Value::from_iter(events),
        "proofs": impact.is_granted.then_some(proofs),
        "approvals": Value::from_iter(approvals),
        "services": if_read("services", steps.collect()),
        "outages": if_read("outages", impact.outages.iter().map(Outage::as_json).collect()),
        "drill": sources.drill.as_ref().map(drill::as_json),
        "audit": if_read("audit", json!({ "complete": trail.is_complete, "records": records })),
        "unread": Map::from_iter(unread),
    })
}
