//! Merges an operation's phases, its outage and its approvals into one timeline.

use regent_cli_base::page::{StatusColor, TimelineEvent, format_duration};

use super::impact::OperationImpact;
use super::sources::ReportSources;
use super::wording;
use crate::render::role::is_role_change;

const APPROVAL_ANSWERED: &str = "approval answered";

fn event(at_ms: u64, name: &str, text: impl Into<String>, tone: StatusColor) -> TimelineEvent {
    TimelineEvent { at_ms, took_ms: None, name: name.to_owned(), text: text.into(), tone }
}

/// Returns the timeline events in order. Phases keep their Raft log order, even if the clocks of
/// two successive leaders disagree.
pub fn events(sources: &ReportSources, impact: &OperationImpact<'_>) -> Vec<TimelineEvent> {
    let row = &sources.operation;
    let mut all = Vec::new();
    for (at, stage) in row.history.iter().enumerate() {
        let next = row.history.get(at + 1);
        let took_ms =
            next.filter(|_| stage.at_ms > 0).and_then(|it| it.at_ms.checked_sub(stage.at_ms));
        let text = wording::describe_phase(row.kind(), stage.phase());
        all.push(match next {
            None if !row.over => event(
                stage.at_ms,
                &stage.phase,
                format!("{text} This stage is still running."),
                StatusColor::Warn,
            ),
            _ => TimelineEvent {
                took_ms,
                ..event(stage.at_ms, &stage.phase, text, StatusColor::Plain)
            },
        });
    }
    let mut later = decision_events(sources);
    if let Some(outage) = impact.main_outage.filter(|_| is_role_change(row)) {
        let from_ms = outage.time.from_ms;
        let detected = outage.detect_ms().map(|ms| {
            let cause = wording::describe_cause(&outage.row.cause).unwrap_or_default();
            event(from_ms + ms, "detected", cause, StatusColor::Bad)
        });
        let text = match detected {
            Some(_) => "The primary sent its last healthy report. It failed after this time.",
            None => "The time without writes is measured from here.",
        };
        for one in
            detected.into_iter().chain([event(from_ms, "outage began", text, StatusColor::Bad)])
        {
            all.insert(all.iter().take_while(|it| it.at_ms < one.at_ms).count(), one);
        }
        let text = format!(
            "The service accepts writes again, after {}.",
            format_duration(outage.length_ms())
        );
        later.push(event(outage.time.until_ms, "outage ended", text, StatusColor::Good));
    }
    for one in later {
        // The log entry with the final approval also starts the next phase, so at equal times the
        // approval is listed first.
        let before_ms = one.at_ms + u64::from(one.name != APPROVAL_ANSWERED);
        all.insert(all.iter().take_while(|it| it.at_ms < before_ms).count(), one);
    }
    all
}

/// Returns the events for approval requests and their answers, held-back failovers and measured
/// losses. Most come from the audit log, which alone has the times of answers, earlier requests and
/// rewinds.
fn decision_events(sources: &ReportSources) -> Vec<TimelineEvent> {
    let requests = sources.approvals().filter_map(|(service, asked)| {
        let text = format!("Request {} for {service}.", asked.id);
        Some(event(
            asked.terms.as_ref()?.asked_at_ms,
            "approval requested",
            text,
            StatusColor::Warn,
        ))
    });
    let recorded = sources.trail.records.iter().filter_map(|record| {
        let said = || format!("{}, by {}", wording::describe_audit_record(record), record.who);
        let is_earlier = || sources.approvals().all(|(_, asked)| asked.id != record.revision);
        let (name, text) = match record.what.as_str() {
            "approval.opened" | "approval.asked" if is_earlier() => (
                "approval requested",
                format!("Request {} for {}.", record.revision, record.resource),
            ),
            "approval.answered" => (APPROVAL_ANSWERED, format!("Request {}", said())),
            "cutover.approved" => (APPROVAL_ANSWERED, said()),
            "approval.withdrawn" => ("approval withdrawn", said()),
            "failover.held_back" => ("held back", wording::describe_audit_record(record)),
            "loss.measured" => ("loss measured", wording::describe_audit_record(record)),
            _ => return None,
        };
        Some(event(record.at_ms, name, text, StatusColor::Warn))
    });
    requests.chain(recorded).collect()
}
