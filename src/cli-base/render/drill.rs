//! The report of a drill: JSON for programs, and one page of Markdown that reads well in a terminal too.

use regent_rpc::convert::drills::{guards_in, step_in};
use regent_rpc::pb::v1;
use serde_json::{Map, Value, json};

use super::table::Table;
use super::text;

fn steps(plan: &v1::DrillPlan) -> Vec<String> {
    plan.steps
        .iter()
        .map(|step| step_in(step).map_or_else(|_| step.action.clone(), |it| it.to_string()))
        .collect()
}

/// RTO and RPO, as far as they were measured.
fn figures(drill: &v1::Drill) -> (Option<u64>, Option<u64>) {
    let has_begun = drill.started_revision > 0 || !drill.taken.is_empty();
    let rto = drill
        .worst
        .and_then(|worst| worst.probe_gap_ms)
        .filter(|_| drill.outcome != "not-started" && has_begun);
    (rto, drill.measured.as_ref().and_then(|it| it.lost_rows.map(|_| it.lost_ms)))
}

fn guards(drill: &v1::Drill) -> impl Iterator<Item = (&'static str, u64, u64)> {
    let limits = guards_in(drill.plan.as_ref().and_then(|plan| plan.guards)).named();
    limits
        .into_iter()
        .zip(guards_in(drill.worst).named())
        .map(|((name, limit), (_, worst))| (name, limit, worst))
}

fn ms(value: Option<u64>) -> String {
    value.map_or("-".to_owned(), |ms| format!("{ms} ms"))
}

/// For programs.
pub fn as_json(drill: &v1::Drill) -> Value {
    let (plan, measured) =
        (drill.plan.clone().unwrap_or_default(), drill.measured.clone().unwrap_or_default());
    let (targets, time, (rto_ms, rpo_ms)) =
        (plan.targets.unwrap_or_default(), drill.time.unwrap_or_default(), figures(drill));
    let some = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let set = |number: u64| (number > 0).then_some(number);
    let taken = |it: &v1::drill::Taken| {
        let time = it.time.unwrap_or_default();
        json!({
            "step": it.step,
            "instance": it.instance,
            "forecast": it.forecast,
            "revision": it.revision,
            "began_at_ms": time.from_ms,
            "ended_at_ms": set(time.until_ms),
            "primary_after": some(&it.primary_after),
        })
    };
    let guards: Map<_, _> = guards(drill)
        .map(|(name, limit, worst)| (name.to_owned(), json!({ "limit": limit, "worst": worst })))
        .collect();
    json!({
        "version": 1,
        "id": drill.id,
        "name": plan.name,
        "service": plan.service,
        "by": drill.by,
        "stage": drill.stage,
        "outcome": some(&drill.outcome),
        "reason": drill.reason,
        "asked_at_ms": time.from_ms,
        "ended_at_ms": set(time.until_ms),
        "home": some(&drill.home),
        "stranded": some(&drill.stranded),
        "plan": { "window": plan.window.as_ref().map(text::weekly), "steps": steps(&plan) },
        "targets": { "rto_ms": targets.rto_ms, "rpo_ms": targets.rpo_ms },
        "measured": {
            "rto_ms": rto_ms,
            "rpo_ms": rpo_ms,
            "acked_rows": measured.acked,
            "failed_writes": measured.failed,
            "lost_rows": measured.lost_rows,
        },
        "guards": guards,
        "steps": drill.taken.iter().map(taken).collect::<Vec<_>>(),
        "audit": {
            "asked": drill.id,
            "started": set(drill.started_revision),
            "ended": set(drill.ended_revision),
            "hash": some(&drill.hash),
        },
    })
}

/// One line for each drill.
pub fn table(drills: &[v1::Drill]) -> Table {
    let mut table =
        Table::new(["drill", "name", "service", "asked", "state", "rto", "rpo", "reason"]);
    for drill in drills {
        let (plan, (rto, rpo)) = (drill.plan.clone().unwrap_or_default(), figures(drill));
        let asked = text::second(drill.time.unwrap_or_default().from_ms);
        table.row([
            drill.id.to_string(),
            plan.name,
            plan.service,
            asked,
            state(drill).to_owned(),
            ms(rto),
            ms(rpo),
            drill.reason.clone(),
        ]);
    }
    table
}

fn state(drill: &v1::Drill) -> &str {
    if drill.ended_revision > 0 { &drill.outcome } else { &drill.stage }
}

/// A text in which Markdown sees no HTML, link or cell. The page is read in terminals too, so marks that only
/// change the font stay as they are.
fn literal(text: &str) -> String {
    let escaped = |c: char| "\\<[|&".contains(c).then_some('\\').into_iter().chain([c]);
    text.chars().flat_map(escaped).collect()
}

fn markdown<const N: usize>(
    head: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let rows = rows.into_iter().map(|row| row.map(|cell| literal(&cell)));
    let mut rows: Vec<_> = [head.map(str::to_owned)].into_iter().chain(rows).collect();
    let widths: [usize; N] =
        std::array::from_fn(|at| rows.iter().map(|row| row[at].chars().count()).max().unwrap_or(0));
    rows.insert(1, widths.map(|width| "-".repeat(width)));
    let line = |row: &[String; N]| {
        row.iter().zip(widths).map(|(cell, width)| format!("| {cell:width$} ")).collect::<String>()
            + "|\n"
    };
    rows.iter().map(line).collect()
}

/// For people, and for their files.
pub fn page(drill: &v1::Drill) -> String {
    let (plan, time) = (drill.plan.clone().unwrap_or_default(), drill.time.unwrap_or_default());
    let over = |text: String| if drill.ended_revision > 0 { text } else { String::new() };
    let facts = [
        ("Reason", drill.reason.clone()),
        ("**The primary is not at home**", drill.stranded.clone()),
        ("Service", plan.service.clone()),
        ("Plan", steps(&plan).join("; ")),
        ("Window", plan.window.as_ref().map(text::weekly).unwrap_or_default()),
        ("Asked", format!("{} by {}", text::second(time.from_ms), drill.by)),
        ("Ended", over(text::second(time.until_ms))),
        ("Home", drill.home.clone()),
        ("Audit chain", over(format!("revisions {} to {}", drill.id, drill.ended_revision))),
        ("Hash", drill.hash.clone()),
    ];
    let facts: String = facts
        .iter()
        .filter(|(_, it)| !it.is_empty())
        .map(|(name, it)| format!("- {name}: {}\n", literal(it)))
        .collect();
    let head =
        format!("# Drill {}, {}: {}\n\n{facts}", drill.id, literal(&plan.name), state(drill));
    if drill.taken.is_empty() {
        return head;
    }
    let (targets, seen, (rto, rpo)) = (
        plan.targets.unwrap_or_default(),
        drill.measured.clone().unwrap_or_default(),
        figures(drill),
    );
    let is_restore = plan.steps.iter().any(|step| step.action == "restore");
    let names = match is_restore {
        true => ["RTO: time of the restore and its checks", "RPO: age of the newest commit"],
        false => ["RTO: longest time without a write", "RPO: longest time of lost writes"],
    };
    let figures = [(names[0], targets.rto_ms, rto), (names[1], targets.rpo_ms, rpo)];
    let figures = markdown(
        ["figure", "target", "measured"],
        figures.map(|(name, target, value)| [name.to_owned(), ms(target), ms(value)]),
    );
    if is_restore {
        return format!("{head}\n{figures}\nChecks that passed: {}.\n", seen.acked);
    }
    let lost = seen.lost_rows.map_or("not counted".to_owned(), |rows| rows.to_string());
    let probe = format!(
        "Writes of the probe: {} acknowledged, {} failed. Lost rows: {lost}.\n",
        seen.acked, seen.failed
    );
    let guards = markdown(
        ["guard", "limit", "worst"],
        guards(drill)
            .map(|(name, limit, worst)| [name.to_owned(), limit.to_string(), worst.to_string()]),
    );
    let taken = drill.taken.iter().map(|it| {
        let took = it.time.and_then(|time| time.until_ms.checked_sub(time.from_ms));
        [
            it.step.clone(),
            it.revision.to_string(),
            ms(took),
            it.primary_after.clone(),
            it.forecast.clone(),
        ]
    });
    [
        head,
        figures,
        probe,
        guards,
        markdown(["step", "revision", "took", "primary", "expected"], taken),
    ]
    .join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_no_html_and_no_link() {
        let drill = v1::Drill { reason: r"<img src=x> \[a](b)".to_owned(), ..v1::Drill::default() };
        assert!(page(&drill).contains(r"- Reason: \<img src=x> \\\[a](b)"), "{}", page(&drill));
    }
}
