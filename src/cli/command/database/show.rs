//! Prints a cutover (a restore, upgrade or rollback) as text or JSON.

use regent_rpc::convert::string_enums::{CutoverStage, CutoverState};
use regent_rpc::pb::v1;
use serde_json::json;

use crate::context::CommandContext;
use crate::render::text;

fn current_phase(it: &v1::Cutover) -> &str {
    it.stages.last().map_or("", |stage| &stage.name)
}

fn is_in_phase(it: &v1::Cutover, stage: CutoverStage) -> bool {
    it.stages.last().is_some_and(|last| last.name() == Some(stage))
}

/// Returns true if the cutover has reached the phase that swaps in the new data directories.
pub(super) fn has_swapped(it: &v1::Cutover) -> bool {
    is_in_phase(it, CutoverStage::Swap)
}

/// Returns a one-line summary of a restore or upgrade: its current phase, and the approval or
/// instances that it waits for.
pub fn headline(service: &str, it: &v1::Cutover) -> String {
    let id = it.id;
    if it.state() != CutoverState::Open {
        let mut due: Vec<_> = it.due.keys().map(String::as_str).collect();
        due.sort_unstable();
        return format!(
            "cutover {id} (a restore, upgrade or rollback) has ended, but these instances have not \
             yet switched to the new data directory: {}",
            due.join(", ")
        );
    }
    if is_in_phase(it, CutoverStage::Ask) || it.approval > 0 {
        return format!(
            "cutover {id} waits for approval: review this replacement of the service's data with \
             `regent database show {service}`, then run `regent database approve {service} {id} \
             --reason ...`"
        );
    }
    let mut due: Vec<_> =
        it.due.iter().map(|(name, said)| format!("{name} {said}").trim_end().to_owned()).collect();
    due.sort();
    format!("cutover {id}, {}: {}", current_phase(it), due.join("; "))
}

pub(super) fn print(context: &CommandContext, service: &str, it: &v1::Cutover) {
    let ends = it.stages.iter().skip(1).map(|next| next.at_ms).chain([it.ended_ms]);
    let stages: Vec<_> = it
        .stages
        .iter()
        .zip(ends)
        .map(|(stage, end)| (stage, end.checked_sub(stage.at_ms)))
        .collect();
    let value = || {
        let stages = stages.iter().map(
            |(it, took)| json!({ "name": it.name, "at": text::timestamp(it.at_ms), "took_ms": took }),
        );
        json!({
            "service": service, "id": it.id, "goal": it.goal, "title": it.title, "state": it.state,
            "stage": current_phase(it), "by": it.by, "reason": it.reason, "builder": it.builder,
            "stages": stages.collect::<Vec<_>>(), "due": it.due, "notes": it.notes,
            "approvers": it.approvers, "given_up": it.given_up, "kept": (it.kept > 0).then_some(it.kept),
        })
    };
    let page = || {
        let mut lines = vec![
            format!("cutover {} of {service}: {}", it.id, it.title),
            format!("{}; requested by {}: {}", it.state, it.by, it.reason),
        ];
        let took = |(stage, took): &(&v1::CutoverStage, Option<u64>)| match took {
            Some(ms) => format!("{} {:.1} s", stage.name, *ms as f64 / 1e3),
            None => stage.name.clone(),
        };
        lines.push(format!("stages: {}", stages.iter().map(took).collect::<Vec<_>>().join(", ")));
        lines.extend(it.notes.iter().map(|note| format!("  {note}")));
        lines.extend(it.approvers.iter().map(|name| format!("approved by {name}")));
        lines.extend(it.given_up.iter().map(|why| abort_line(why)));
        lines.extend(
            (it.state() == CutoverState::Open || !it.due.is_empty()).then(|| headline(service, it)),
        );
        lines.join("\n")
    };
    context.out.print(value, page);
}

/// Formats the reason for an abort, which starts with the identity that aborted. The coordinators'
/// own identity would mean nothing to a reader, so such an abort is described as automatic.
fn abort_line(why: &str) -> String {
    match why.strip_prefix("node/cluster: ") {
        Some(cause) => format!("aborted: Regent stopped the operation automatically: {cause}"),
        None => format!("aborted: {why}"),
    }
}
