//! Renders a service's replication roles, operations and instance reports as JSON and as text.

use regent_core::decide::summary::MAX_REPORT_AGE_MS;
use regent_rpc::convert::observe::replay_backlog_bytes;
use regent_rpc::convert::string_enums::{Cause, OperationKind, Phase};
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use super::approval_request::describe_possible_data_loss;
use super::health::format_duration;
use super::ids::{epoch_json, locality_json};
use super::table::TextTable;
use super::text;
use crate::duration;

/// Returns the display name of whoever started the operation.
pub fn initiator(row: &v1::Operation) -> &str {
    if row.by == "node/cluster" { "Regent (automatic)" } else { &row.by }
}

/// Formats an LSN as PostgreSQL prints it.
fn format_lsn(end: u64) -> String {
    format!("{:X}/{:X}", end >> 32, end & 0xffff_ffff)
}

fn position_json(position: Option<&v1::Position>) -> Value {
    position.map_or(Value::Null, |position| {
        json!({
            "epoch": epoch_json(&position.epoch),
            "end": format_lsn(position.end),
            "timeline": position.timeline,
        })
    })
}

fn sync_set_json(set: Option<&v1::SyncSet>) -> Value {
    set.map_or(
        Value::Null,
        |set| json!({ "revision": set.revision, "members": set.members, "k": set.k }),
    )
}

/// Describes an instance's desired role in one phrase.
fn desired_role_text(directive: Option<&v1::Directive>) -> String {
    use v1::directive::Order as O;
    match directive.and_then(|directive| directive.order.as_ref()) {
        None => String::new(),
        Some(O::Wait(_)) => "wait".to_owned(),
        Some(O::Lead(lead)) => format!("lead with {}", sync_set_text(lead.set.as_ref())),
        Some(O::Follow(follow)) => format!("follow {}", follow.upstream),
        Some(O::Detach(detach)) => format!("detach under fence {}", detach.fence),
        Some(O::Fetch(fetch)) => format!("fetch from {} under fence {}", fetch.from, fetch.fence),
        Some(O::Stop(stop)) => format!("stop under fence {}", stop.fence),
        Some(O::Resign(resign)) => format!("resign under fence {}", resign.fence),
        Some(O::Quarantined(_)) => "quarantined".to_owned(),
    }
}

fn sync_set_text(set: Option<&v1::SyncSet>) -> String {
    match set {
        None => "none".to_owned(),
        Some(set) if set.k == 0 => "none (unprotected)".to_owned(),
        Some(set) => format!("{} of {}", set.k, set.members.join(", ")),
    }
}

fn fence_proof_text(receipt: Option<&v1::Receipt>) -> String {
    receipt.map(|receipt| text::kebab_case(receipt.proof().as_str_name())).unwrap_or_default()
}

fn instance_row(row: &v1::RoleInstance) -> Value {
    json!({
        "instance": row.instance,
        "boot": row.boot,
        "armed": row.armed,
        "live": row.live,
        "directive": desired_role_text(row.directive.as_ref()),
        "quarantined": row.quarantined,
        "position": position_json(row.data.as_ref().and_then(|data| data.position.as_ref())),
    })
}

/// Returns a service's role state as JSON: its primary, synchronous standbys and open fence.
pub fn role_json(role: &v1::Role) -> Value {
    let fence = role.fence.as_ref().map(|fence| {
        let receipts = fence.receipts.iter().map(|row| {
            let at = row.receipt.as_ref().and_then(|receipt| receipt.position.as_ref());
            json!({
                "instance": row.instance,
                "proof": fence_proof_text(row.receipt.as_ref()),
                "position": position_json(at),
            })
        });
        json!({
            "fence": fence.fence,
            "operation": fence.operation,
            "kind": fence.kind,
            "uncut": fence.uncut,
            "receipts": receipts.collect::<Vec<_>>(),
        })
    });
    let paused = role
        .paused
        .as_ref()
        .map(|pause| json!({ "since": pause.since, "by": pause.by, "reason": pause.reason }));
    json!({
        "service": role.service,
        "epoch": epoch_json(&role.epoch),
        "holder": role.holder,
        "holder_live": role.holder_live,
        "routes_open": role.routes_open,
        "set": sync_set_json(role.set.as_ref()),
        "unprotected": role.unprotected,
        "covered": role.covered,
        "paused": paused,
        "fence": fence,
        "operation": role.operation,
        "phase": role.phase,
        "instances": role.instances.iter().map(instance_row).collect::<Vec<_>>(),
        "changed": role.changed,
    })
}

/// Returns an operation, such as a failover, as JSON.
pub fn operation_json(row: &v1::Operation) -> Value {
    let loss = |loss: &Option<v1::Loss>| {
        let loss = loss.unwrap_or_default();
        json!({ "ms": loss.ms, "bytes": loss.bytes })
    };
    let approval = row.approval.as_ref().map(super::approval_request::as_json);
    let history = row.history.iter().map(
        |began| json!({ "phase": began.phase, "revision": began.revision, "at_ms": began.at_ms }),
    );
    json!({
        "service": row.service,
        "id": row.id,
        "kind": row.kind,
        "verdict": row.verdict,
        "wanted": row.wanted,
        "by": row.by,
        "reason": row.reason,
        "from": row.from,
        "to": row.to,
        "epoch": epoch_json(&row.epoch),
        "out": row.out,
        "complete": row.complete,
        "loss": loss(&row.loss),
        "outage_ms": row.outage_ms,
        "measured_losses": Value::from_iter(row.measured_losses.iter().map(measured_loss)),
        "logical_slots": super::logical_slots::as_json(row.logical_slots.as_ref()),
        "phase": row.phase,
        "over": row.over,
        "missed": row.missed,
        "goal": row.goal.as_ref().map(super::json::reason),
        "end": row.end.as_ref().map(super::json::reason),
        "why": row.why.as_ref().map(super::json::reason),
        "out_proof": row.out_proof.as_ref().map(super::json::reason),
        "complete_proof": row.complete_proof.as_ref().map(super::json::reason),
        "history": history.collect::<Vec<_>>(),
        "approval": approval,
    })
}

fn measured_loss(loss: &v1::MeasuredLoss) -> Value {
    let v1::Discarded { fork, count, partial, kept_in, .. } =
        loss.discarded.clone().unwrap_or_default();
    json!({
        "instance": loss.instance,
        "fork": format_lsn(fork),
        "count": count,
        "partial": partial,
        "kept_in": kept_in,
    })
}

fn condition(condition: &v1::Condition) -> Value {
    json!({
        "kind": condition.kind,
        "since_ms": condition.since_ms,
        "detail": condition.detail,
    })
}

/// Returns a declared instance and its latest report as JSON.
pub fn instance_json(view: &v1::InstanceView) -> Value {
    let fact = view.fact.as_ref().map(|fact| {
        let seen = fact.observation.clone().unwrap_or_default();
        json!({
            "age_ms": fact.age_ms,
            "lost_ms": fact.lost_ms,
            "run": text::kebab_case(seen.run().as_str_name()),
            "position": position_json(seen.position.as_ref()),
            "replay_lag_bytes": replay_backlog_bytes(&seen),
            "unreceived_bytes": seen.unreceived_bytes,
            "serving": epoch_json(&seen.serving),
            "upstream": seen.receiver.as_ref().map(|receiver| &receiver.from),
            "streams": seen.receiver.as_ref().is_some_and(|receiver| receiver.streams),
            "doing": seen.doing,
            "problem": seen.problem,
            "conditions": seen.conditions.iter().map(condition).collect::<Vec<_>>(),
            "tampered": seen.tampered,
            "disk_free_bytes": seen.disk_free_bytes,
            "slowest_fence_ms": seen.slowest_fence_ms,
            "fence_budget_ms": seen.fence_budget_ms,
            "watchdog_ms": seen.watchdog_ms,
            "kernel_deadline": seen.kernel_deadline,
        })
    });
    json!({
        "instance": view.instance,
        "address": view.address,
        "locality": locality_json(&view.locality),
        "priority": view.priority,
        "row": view.row.as_ref().map(instance_row),
        "fact": fact,
    })
}

/// Summarizes the problems with a service's role state on one line. The result is empty if there
/// are none.
pub fn role_warnings(role: &v1::Role) -> String {
    let mut notes = Vec::new();
    if !role.holder.is_empty() && !role.holder_live {
        // An unfenced primary with synchronous standbys continues in failsafe mode, under the
        // quorum confirmation rule (K1).
        let standbys = role.set.as_ref().filter(|set| set.k > 0 && role.fence.is_none());
        notes.push(match standbys {
            Some(_) => {
                "HELD: no lease; the primary, if running, commits only while standbys acknowledge"
                    .to_owned()
            }
            None => "the primary has no valid lease".to_owned(),
        });
    }
    if role.unprotected {
        notes.push("UNPROTECTED: commits do not wait for a standby".to_owned());
    }
    if let Some(pause) = &role.paused {
        notes.push(format!("paused by {}: {}", pause.by, pause.reason));
    }
    if let Some(fence) = &role.fence {
        notes.push(format!("{} {} is in progress", fence.kind, fence.operation));
    }
    // Point to `approvals show`, because it also shows a denied request, which `approvals list`
    // omits.
    if role.phase() == Phase::Approval {
        let (id, service) = (role.operation, &role.service);
        notes.push(format!("operation {id} is waiting: see `regent approvals show {service}`"));
    }
    if role.phase() == Phase::Prepare && !role.holder_live {
        notes.push(format!(
            "operation {} is waiting, and has not fenced the primary yet",
            role.operation
        ));
    }
    if role.phase() == Phase::Missed {
        notes.push(format!("operation {} missed its goal", role.operation));
    }
    notes.join("; ")
}

/// Builds a table with each service's primary, epoch, synchronous standbys and current operation.
pub fn roles_table(roles: &[v1::Role]) -> TextTable {
    let mut table = TextTable::new(["service", "primary", "epoch", "sync", "operation", "note"])
        .fit_to_screen();
    for role in roles {
        let operation = match role.operation {
            0 => String::new(),
            id => format!("{id} {}", role.phase),
        };
        table.row([
            role.service.clone(),
            role.holder.clone(),
            role.epoch.as_ref().map(text::epoch).unwrap_or_default(),
            sync_set_text(role.set.as_ref()),
            operation,
            role_warnings(role),
        ]);
    }
    table
}

/// Whether the operation is a failover or a switchover.
pub fn is_role_change(row: &v1::Operation) -> bool {
    matches!(row.kind(), OperationKind::Failover | OperationKind::Switchover)
}

/// Formats the start time of a phase. The result is empty if the time is unknown, which happens for
/// some phases below feature level 18.
fn phase_start_text(began: &v1::PhaseBegan) -> String {
    if began.at_ms == 0 { String::new() } else { text::timestamp(began.at_ms) }
}

/// Builds a table with one row per operation.
pub fn operations_table(rows: &[v1::Operation]) -> TextTable {
    let mut table =
        TextTable::new(["service", "id", "kind", "phase", "from", "to", "began", "why"])
            .fit_to_screen();
    for row in rows {
        let began = row
            .history
            .first()
            .filter(|it| it.at_ms > 0)
            .map(|it| text::timestamp_to_second(it.at_ms));
        let is_asked = row.verdict.is_empty() || row.verdict() == Cause::Operator;
        let why = match is_asked {
            true if row.by.is_empty() => row.reason.clone(),
            true => format!("{}: {}", row.by, row.reason),
            false => row.verdict.clone(),
        };
        table.row([
            row.service.clone(),
            row.id.to_string(),
            row.kind.clone(),
            row.phase.clone(),
            row.from.clone(),
            row.to.clone(),
            began.unwrap_or_default(),
            why,
        ]);
    }
    table
}

/// Renders the details and phase history of one operation.
pub fn operation_text(row: &v1::Operation) -> String {
    let mut head = TextTable::pairs().fit_to_screen();
    let of = if row.service.is_empty() { String::new() } else { format!(" of {}", row.service) };
    head.pair("operation", format!("{}{of}", row.id));
    head.pair("kind", &row.kind);
    if let Some(goal) = &row.goal {
        head.pair("goal", &goal.text);
    }
    head.pair("phase", &row.phase);
    if !row.missed.is_empty() {
        head.pair("missed", &row.missed);
    } else if let Some(end) = &row.end {
        head.pair("result", &end.text);
    }
    head.pair("by", initiator(row));
    head.pair("reason", &row.reason);
    if is_role_change(row) {
        role_change_pairs(&mut head, row);
    }
    if let Some(approval) = &row.approval {
        head.pair("request", format!("approval {}: {}", approval.id, approval.question));
        if let Some(terms) = approval.terms.as_ref().filter(|terms| !terms.withdrawn.is_empty()) {
            head.pair("withdrawn", &terms.withdrawn);
        }
        if let Some(answer) = &approval.answer {
            let renewal = if answer.granted { "granted" } else { "denied" };
            head.pair("answered", format!("{renewal} by {}: {}", answer.by, answer.reason));
        }
    }
    let mut history = TextTable::new(["phase", "revision", "at", "took"]);
    for (at, began) in row.history.iter().enumerate() {
        let next = row.history.get(at + 1).filter(|next| began.at_ms > 0 && next.at_ms > 0);
        let took =
            next.map(|next| duration::format_rounded(next.at_ms.saturating_sub(began.at_ms)));
        history.row([
            began.phase.clone(),
            began.revision.to_string(),
            phase_start_text(began),
            took.unwrap_or_default(),
        ]);
    }
    format!("{head}\n{history}")
}

fn role_change_pairs(head: &mut TextTable, row: &v1::Operation) {
    head.pair("verdict", &row.verdict);
    if !row.wanted.is_empty() {
        head.pair("requested primary", &row.wanted);
    }
    head.pair("primary", format!("{} -> {}", or_dash(&row.from), or_dash(&row.to)));
    head.pair("epoch", row.epoch.as_ref().map(text::epoch).unwrap_or_default());
    head.pair("old primary fenced", row.out_proof.as_ref().map_or(&row.out, |it| &it.text));
    head.pair(
        "new primary's data",
        row.complete_proof.as_ref().map_or(&row.complete, |it| &it.text),
    );
    head.pair("loss at most", describe_possible_data_loss(row.loss.as_ref()));
    super::logical_slots::add_pair(head, row.logical_slots.as_ref());
    if let Some(ms) = row.outage_ms {
        head.pair("time without writes", format_duration(ms));
    }
    let is_lossless = row.loss.is_some_and(|it| it.ms == Some(0));
    for loss in &row.measured_losses {
        let v1::Discarded { count, partial, kept_in, .. } =
            loss.discarded.clone().unwrap_or_default();
        let least = if partial { "at least " } else { "" };
        let which = if is_lossless && count > 0 {
            " that the synchronous standbys had not \
                confirmed"
        } else {
            ""
        };
        head.pair(
            &format!("discarded on {}", loss.instance),
            format!("{least}{count} transaction{}{which}", if count == 1 { "" } else { "s" }),
        );
        if count > 0 {
            head.pair(" ", format!("their WAL is in {kept_in}"));
        }
    }
}

fn or_dash(name: &str) -> &str {
    if name.is_empty() { "-" } else { name }
}

/// Returns the primary's last lease renewal as JSON.
pub fn last_lease_renewal_json(renewal: &v1::LastRenewal) -> Value {
    let report = renewal.report.clone().unwrap_or_default();
    let mark = report.watermark.as_ref();
    json!({
        "instance": renewal.instance,
        "epoch": epoch_json(&renewal.epoch),
        "renewal": renewal.number,
        "armed": report.armed,
        "sent_us": report.sent_us,
        "watermark": mark.map(|mark| position_json(mark.at.as_ref())),
        "sampled_us": mark.map(|mark| mark.sampled_us),
        "pause": report.pause,
        "policy": report.policy,
        "set": report.set,
        "hold": report.hold.map(|it| json!({ "witnesses": it.witnesses })),
        "rpo": report.rpo.map(|it| json!({ "ms": it.ms, "witnesses": it.witnesses })),
        "former_policies": renewal.former_policies,
    })
}

/// Renders the primary's last lease renewal as text.
pub fn last_lease_renewal_text(renewal: &v1::LastRenewal) -> String {
    const NO_PROOF: &str = "an expired lease does not prove that the primary has stopped";
    let report = renewal.report.clone().unwrap_or_default();
    let mark = report.watermark.as_ref();
    let mut head = TextTable::pairs().fit_to_screen();
    head.pair("last renewal", format!("number {}, from {}", renewal.number, renewal.instance));
    head.pair(
        "fencer",
        if report.armed { "armed".to_owned() } else { format!("weak: {NO_PROOF}") },
    );
    if let Some(at) = mark.and_then(|mark| mark.at.as_ref()) {
        let before_us = report.sent_us.saturating_sub(mark.map_or(0, |mark| mark.sampled_us));
        let before = duration::format_rounded(before_us / 1_000);
        let what = if at.timeline == 0 { "written" } else { "WAL flushed" };
        head.pair(
            what,
            format!("up to {}, measured {before} before that renewal", format_lsn(at.end)),
        );
    }
    if let Some(hold) = &report.hold {
        head.pair(
            "hold",
            match hold.witnesses.join(", ") {
                none if none.is_empty() => {
                    "no time limit, because no other instance may become primary".to_owned()
                }
                names => {
                    format!(
                        "without coordinators, the primary runs while all these standbys flush \
                        WAL: {names}"
                    )
                }
            },
        );
    }
    if let Some(rpo) = &report.rpo {
        let (most, names) = (duration::format_rounded(rpo.ms), rpo.witnesses.join(", "));
        head.pair("hard RPO", format!("at most {most} of commits are missing on {names}"));
    }
    if report.pause > 0 {
        head.pair("paused", format!("since revision {}: {NO_PROOF}", report.pause));
    }
    if renewal.former_policies > 0 {
        let why = "the primary has not confirmed the new policy; until it does, the safer of the \
            old and new policies applies";
        head.pair("policy", why);
    }
    head.to_string()
}

/// Returns the instance's last observation only if it is recent, so that stale data is not shown as
/// current.
fn recent_observation(view: &v1::InstanceView) -> Option<&v1::Observation> {
    let fact = view.fact.as_ref()?;
    fact.observation.as_ref().filter(|_| fact.lost_ms.is_none() && fact.age_ms <= MAX_REPORT_AGE_MS)
}

/// Builds a table of instances with their last reports and desired roles.
pub fn instances_table(views: &[v1::InstanceView]) -> TextTable {
    let mut table =
        TextTable::new(["instance", "runs", "report", "last position", "order", "armed"])
            .fit_to_screen();
    for view in views {
        let (row, fact) = (view.row.clone().unwrap_or_default(), view.fact.as_ref());
        let last = fact.and_then(|fact| fact.observation.as_ref());
        let at = last.and_then(|seen| seen.position);
        table.row([
            view.instance.clone(),
            recent_observation(view)
                .map_or("unknown".to_owned(), |seen| text::kebab_case(seen.run().as_str_name())),
            fact.map_or("never".to_owned(), |fact| format!("{} ago", format_duration(fact.age_ms))),
            at.map(position_text).unwrap_or_default(),
            desired_role_text(row.directive.as_ref()),
            if view.row.is_none() { String::new() } else { kill_mechanisms_text(&row, last) },
        ]);
    }
    table
}

/// Returns one line for each instance that is busy with a step or has a problem.
pub fn instance_notes(views: &[v1::InstanceView]) -> String {
    let line = |view: &v1::InstanceView| {
        let slow = recent_observation(view).map(fence_budget_advice).unwrap_or_default();
        let own = recent_observation(view)
            .into_iter()
            .flat_map(|it| [&it.problem, &it.tampered, &it.doing]);
        let notes = own.chain(view.row.as_ref().map(|row| &row.quarantined)).chain([&slow]);
        let notes: Vec<_> = notes.map(String::as_str).filter(|it| !it.is_empty()).collect();
        (!notes.is_empty())
            .then(|| format!("{}: {}\n", view.instance, notes.join("; ").replace('\n', " ")))
    };
    views.iter().filter_map(line).collect()
}

/// Builds a table of the conditions that impair instances, or returns `None` if there are none.
pub fn conditions_table(views: &[v1::InstanceView]) -> Option<TextTable> {
    let mut table =
        TextTable::new(["instance", "impaired by", "for", "cause and fix"]).fit_to_screen();
    let mut found = false;
    for view in views {
        for held in recent_observation(view).into_iter().flat_map(|seen| &seen.conditions) {
            found = true;
            let lasts = duration::format_rounded(held.since_ms);
            table.row([view.instance.clone(), held.kind.clone(), lasts, held.detail.clone()]);
        }
    }
    found.then_some(table)
}

/// Lists the mechanisms that kill the instance if its agent fails to, strongest last. See the
/// process containment rule (E1) and the fencer liveness assumption (A3).
fn kill_mechanisms_text(row: &v1::RoleInstance, seen: Option<&v1::Observation>) -> String {
    let mut armed = vec![if row.armed { "yes" } else { "weak" }];
    armed.extend(seen.filter(|seen| seen.watchdog_ms > 0).map(|_| "watchdog"));
    match seen.and_then(|seen| seen.kernel_deadline) {
        Some(true) => armed.push("kernel deadline"),
        Some(false) => armed.push("no kernel deadline"),
        None => {}
    }
    armed.join(", ")
}

/// Returns advice to raise `fence_budget_ms` if it is less than twice the slowest observed kill,
/// and an empty string otherwise. That budget is part of the lease timing budget rule (C6).
fn fence_budget_advice(seen: &v1::Observation) -> String {
    let (slowest_ms, budget_ms) = (seen.slowest_fence_ms, seen.fence_budget_ms);
    if slowest_ms.saturating_mul(2) <= budget_ms {
        return String::new();
    }
    let needed_ms = slowest_ms.saturating_mul(2);
    format!(
        "killing the server took up to {slowest_ms} ms: raise fence_budget_ms from {budget_ms} \
         to {needed_ms}"
    )
}

/// Builds a table of the fence acknowledgements received for the open fence.
pub fn fence_acks_table(fence: &v1::RoleFence) -> TextTable {
    let mut table = TextTable::new(["confirmed by", "proof", "position"]);
    for row in &fence.receipts {
        let at = row.receipt.as_ref().and_then(|receipt| receipt.position);
        table.row([
            row.instance.clone(),
            fence_proof_text(row.receipt.as_ref()),
            at.map(position_text).unwrap_or_default(),
        ]);
    }
    table
}

/// Formats a replication position, adding the timeline only for PostgreSQL, because other engines
/// have none.
fn position_text(at: v1::Position) -> String {
    let end =
        super::candidates::format_position(regent_rpc::convert::role::wal_position_from_proto(at));
    if at.timeline == 0 { end } else { format!("{end} tl {}", at.timeline) }
}
