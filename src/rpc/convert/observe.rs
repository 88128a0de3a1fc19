//! Observations. They are hot and come from every agent several times a second, so what is too long is
//! shortened where it is said, and refused where it is heard.

use regent_core::id::Revision;
use regent_core::limits::{MAX_INSTANCES, MAX_TEXT_BYTES};
use regent_core::role::Lsn;
use regent_core::role::condition::{
    Condition, ConditionKind, MAX_CONDITIONS, MAX_DETAIL_BYTES, OWN_COMMIT_WAITS,
};
use regent_core::role::observe::{
    Canary, Discarded, Fork, Gauges, Guarded, MAX_RESTORE_WINDOWS, Observation, Probe, Receiver,
    Restorable, Run, Sender, Sight, Versions, WithoutAgent,
};
use regent_core::role::outside::SourceReport;
use regent_core::time::WallMs;

use super::Invalid;
use super::cluster::address;
use super::common::{epoch_out, instance_name, text};
use super::role::{bounded, epoch_or_none, number_in, number_out, position_in, position_out};
use crate::pb::v1;

/// An approval request names so many silent hosts of an outside primary.
const MAX_SILENT: usize = 4;

fn without_agent_out(fate: Option<WithoutAgent>) -> v1::observation::WithoutAgent {
    use v1::observation::WithoutAgent as Wire;
    match fate {
        None => Wire::Unspecified,
        Some(WithoutAgent::KilledAtDeadline) => Wire::KilledAtDeadline,
        Some(WithoutAgent::KilledAfterGrace) => Wire::KilledAfterGrace,
        Some(WithoutAgent::KeepsRunning) => Wire::KeepsRunning,
    }
}

/// A value of a later release is unknown.
fn without_agent_in(number: i32) -> Option<WithoutAgent> {
    use v1::observation::WithoutAgent as Wire;
    match Wire::try_from(number).ok()? {
        Wire::Unspecified => None,
        Wire::KilledAtDeadline => Some(WithoutAgent::KilledAtDeadline),
        Wire::KilledAfterGrace => Some(WithoutAgent::KilledAfterGrace),
        Wire::KeepsRunning => Some(WithoutAgent::KeepsRunning),
    }
}

/// Text of PostgreSQL or of the system, made fit to be sent: an agent's own words must never make
/// a node refuse what it says.
fn clipped(text: &str) -> String {
    clipped_to(text, MAX_TEXT_BYTES)
}

pub(super) fn clipped_to(text: &str, max_bytes: usize) -> String {
    let mut clean = String::with_capacity(text.len().min(max_bytes));
    for c in text.chars() {
        if clean.len() + c.len_utf8() > max_bytes {
            break;
        }
        clean.push(if c.is_control() && c != '\n' && c != '\t' { ' ' } else { c });
    }
    clean
}

/// An observation for the wire.
pub fn observation_out(seen: &Observation) -> v1::Observation {
    use v1::observation::Run as R;
    let run = match seen.run {
        Run::Down => R::Down,
        Run::Starting => R::Starting,
        Run::Standby => R::Standby,
        Run::Primary => R::Primary,
        Run::Stopping => R::Stopping,
        Run::Rebuilding => R::Rebuilding,
    };
    v1::Observation {
        run: run.into(),
        stopped_in_order: seen.stopped_in_order,
        position: seen.position.as_ref().map(position_out),
        // Coordinators of older releases route reads by this field, so it stays the total.
        replay_lag_bytes: seen.total_lag_bytes(),
        unreceived_bytes: seen.unreceived_bytes,
        receiver: seen.receiver.as_ref().map(|receiver| v1::Receiver {
            from: receiver.from.as_ref().map(ToString::to_string).unwrap_or_default(),
            streams: receiver.streams,
            silent_ms: receiver.silent_ms,
        }),
        senders: seen.senders.iter().take(MAX_INSTANCES).map(sender_out).collect(),
        probe: probe_out(&seen.probe),
        canary: seen
            .canary
            .as_ref()
            .map(|canary| v1::Canary { age_ms: canary.age_ms, returned: canary.returned }),
        set_in_force: seen.set_in_force.map_or(0, |set| set.0),
        covered: seen.covered.map_or(0, |set| set.0),
        prepared: seen.prepared.map_or(0, |operation| operation.0),
        serving: Some(epoch_out(seen.serving)),
        sights: seen.sights.iter().take(MAX_INSTANCES).map(sight_out).collect(),
        seen: Some(number_out(seen.seen)),
        doing: clipped(&seen.doing),
        problem: clipped(&seen.problem),
        tampered: clipped(&seen.tampered),
        works: seen.works,
        disk_free_bytes: seen.disk_free_bytes,
        slowest_fence_ms: seen.guard.slowest_fence_ms,
        fence_budget_ms: seen.guard.fence_budget_ms,
        watchdog_ms: seen.guard.watchdog_ms,
        kernel_deadline: seen.guard.kernel_deadline,
        without_agent: without_agent_out(seen.guard.without_agent).into(),
        agent_version: clipped(&seen.versions.agent),
        fencer_version: clipped(&seen.versions.fencer),
        check: seen.check.clone(),
        conditions: seen.conditions.iter().take(MAX_CONDITIONS).map(condition_out).collect(),
        worked: seen.worked.0,
        lowers: seen.lowers,
        struck: seen.struck.0,
        lacks_site_slot: seen.lacks_site_slot,
        has_no_data: seen.has_no_data,
        may_have_clients: seen.may_have_clients,
        restorable: seen.restorable.as_ref().map(restorable_out),
        discarded: seen.discarded.as_ref().map(discarded_out),
        ended_at_fork: seen.ended_at_fork.map(|it| v1::Fork { at: it.at.0, timeline: it.timeline }),
        rest_ms: seen.rest_ms,
        commit_us: seen.gauges.commit_us,
        least_free_bytes: seen.gauges.least_free_bytes,
        trial_age_ms: seen.gauges.trial_age_ms,
        certificate_end_ms: seen.gauges.certificate_end.map(|at| at.0),
        data_bytes: seen.gauges.data_bytes,
        has_failover_slots: seen.gauges.has_failover_slots,
        bundle: seen.gauges.bundle,
        source: seen.source.as_deref().map(source_out),
    }
}

/// The WAL that a standby has received and not replayed.
pub const fn backlog_bytes(seen: &v1::Observation) -> u64 {
    seen.replay_lag_bytes.saturating_sub(seen.unreceived_bytes)
}

fn source_out(it: &SourceReport) -> v1::SourceReport {
    let short = |text: &String| clipped_to(text, MAX_DETAIL_BYTES);
    v1::SourceReport {
        probed_for: it.probed_for.map_or(0, |id| id.0),
        age_ms: it.age_ms,
        writable: it.writable.as_ref().map(short),
        unclear: it.unclear.as_ref().map(short),
        silent: it.silent.iter().take(MAX_SILENT).map(short).collect(),
        tip: it.tip.as_ref().map(position_out),
        behind_ms: it.behind_ms,
        end: it.end.as_ref().map(position_out),
        shut_down: it.is_shut_down,
        stayed_down: it.stayed_down,
        passwords: it.passwords,
    }
}

fn source_in(it: v1::SourceReport) -> Box<SourceReport> {
    let short = |text: &String| clipped_to(text, MAX_DETAIL_BYTES);
    Box::new(SourceReport {
        probed_for: (it.probed_for > 0).then_some(Revision(it.probed_for)),
        age_ms: it.age_ms,
        writable: it.writable.as_ref().map(short),
        unclear: it.unclear.as_ref().map(short),
        silent: it.silent.iter().take(MAX_SILENT).map(short).collect(),
        tip: it.tip.map(position_in),
        behind_ms: it.behind_ms,
        end: it.end.map(position_in),
        is_shut_down: it.shut_down,
        stayed_down: it.stayed_down,
        passwords: it.passwords,
    })
}

/// The times to which a service can be restored, for the wire.
pub fn restorable_out(it: &Restorable) -> v1::Restorable {
    let window =
        |(from, to): &(WallMs, WallMs)| v1::restorable::Window { from_ms: from.0, to_ms: to.0 };
    v1::Restorable {
        windows: it.windows.iter().map(window).collect(),
        newest_backup_ms: it.newest_backup.map(|at| at.0),
        highest_timeline: it.highest_timeline,
    }
}

pub(super) fn discarded_out(it: &Discarded) -> v1::Discarded {
    v1::Discarded {
        fork: it.fork.0,
        timeline: it.timeline,
        count: it.count,
        partial: it.is_partial,
        kept_in: clipped(&it.kept_in),
    }
}

fn discarded_in(it: v1::Discarded) -> Result<Discarded, Invalid> {
    let kept_in = text("kept_in", &it.kept_in)?;
    Ok(Discarded {
        fork: Lsn(it.fork),
        timeline: it.timeline,
        count: it.count,
        is_partial: it.partial,
        kept_in,
    })
}

fn restorable_in(it: v1::Restorable) -> Restorable {
    let newest = it.windows.iter().skip(it.windows.len().saturating_sub(MAX_RESTORE_WINDOWS));
    Restorable {
        windows: newest.map(|it| (WallMs(it.from_ms), WallMs(it.to_ms))).collect(),
        newest_backup: it.newest_backup_ms.map(WallMs),
        highest_timeline: it.highest_timeline,
    }
}

fn condition_out(condition: &Condition) -> v1::Condition {
    v1::Condition {
        kind: condition.kind.as_str().to_owned(),
        since_ms: condition.since_ms,
        detail: clipped_to(&condition.detail, MAX_DETAIL_BYTES),
        own_commit_only: condition.is_of_own_commit,
    }
}

fn sender_out(sender: &Sender) -> v1::Sender {
    v1::Sender {
        to: sender.to.to_string(),
        streams: sender.streams,
        is_sync: sender.is_sync,
        flushed: sender.flushed.0,
    }
}

fn sight_out(sight: &Sight) -> v1::Sight {
    v1::Sight {
        instance: sight.instance.to_string(),
        answered_ms: sight.answered_ms,
        refused: sight.refused,
        tried_ms: sight.tried_ms,
    }
}

fn probe_out(probe: &Probe) -> Option<v1::Probe> {
    use v1::probe::Outcome;
    let outcome = match probe {
        Probe::Unknown => return None,
        Probe::Answered(ms) => Outcome::AnsweredMs(*ms),
        Probe::Failed { since_ms, why } => {
            Outcome::Failed(v1::ProbeFailed { since_ms: *since_ms, why: clipped(why) })
        }
    };
    Some(v1::Probe { outcome: Some(outcome) })
}

/// An observation of the wire.
///
/// # Errors
/// [`Invalid`] names the field.
pub fn observation_in(seen: v1::Observation) -> Result<Observation, Invalid> {
    use v1::observation::Run as R;
    let run = match R::try_from(seen.run) {
        Ok(R::Down) => Run::Down,
        Ok(R::Starting) => Run::Starting,
        Ok(R::Standby) => Run::Standby,
        Ok(R::Primary) => Run::Primary,
        Ok(R::Stopping) => Run::Stopping,
        Ok(R::Rebuilding) => Run::Rebuilding,
        Err(_) => {
            let problem = format!("{} is not known", seen.run);
            return Err(Invalid::new("run", problem, "upgrade to a release that supports it"));
        }
    };
    bounded("senders", seen.senders.len(), MAX_INSTANCES)?;
    bounded("conditions", seen.conditions.len(), MAX_CONDITIONS)?;
    bounded("sights", seen.sights.len(), MAX_INSTANCES)?;
    let revision = |number: u64| (number > 0).then_some(Revision(number));
    Ok(Observation {
        run,
        stopped_in_order: seen.stopped_in_order,
        position: seen.position.map(position_in),
        replay_lag_bytes: backlog_bytes(&seen),
        unreceived_bytes: seen.unreceived_bytes.min(seen.replay_lag_bytes),
        receiver: seen.receiver.map(receiver_in).transpose()?,
        senders: seen.senders.into_iter().map(sender_in).collect::<Result<_, _>>()?,
        probe: probe_in(seen.probe)?,
        canary: seen.canary.map(|c| Canary { age_ms: c.age_ms, returned: c.returned }),
        set_in_force: revision(seen.set_in_force),
        covered: revision(seen.covered),
        prepared: revision(seen.prepared),
        serving: epoch_or_none(seen.serving),
        sights: seen.sights.into_iter().map(sight_in).collect::<Result<_, _>>()?,
        seen: number_in(seen.seen),
        doing: text("doing", &seen.doing)?,
        problem: text("problem", &seen.problem)?,
        tampered: text("tampered", &seen.tampered)?,
        works: seen.works,
        disk_free_bytes: seen.disk_free_bytes,
        guard: Guarded {
            slowest_fence_ms: seen.slowest_fence_ms,
            fence_budget_ms: seen.fence_budget_ms,
            watchdog_ms: seen.watchdog_ms,
            kernel_deadline: seen.kernel_deadline,
            without_agent: without_agent_in(seen.without_agent),
        },
        versions: Versions {
            agent: text("agent_version", &seen.agent_version)?,
            fencer: text("fencer_version", &seen.fencer_version)?,
        },
        check: check(seen.check)?,
        conditions: seen.conditions.into_iter().map(condition_in).collect::<Result<_, _>>()?,
        worked: Revision(seen.worked),
        lowers: seen.lowers,
        struck: Revision(seen.struck),
        source: seen.source.map(source_in),
        lacks_site_slot: seen.lacks_site_slot,
        has_no_data: seen.has_no_data,
        may_have_clients: seen.may_have_clients,
        restorable: seen.restorable.map(restorable_in),
        discarded: seen.discarded.map(discarded_in).transpose()?,
        ended_at_fork: seen.ended_at_fork.map(|it| Fork { at: Lsn(it.at), timeline: it.timeline }),
        rest_ms: seen.rest_ms,
        gauges: Gauges {
            commit_us: seen.commit_us,
            least_free_bytes: seen.least_free_bytes,
            bundle: seen.bundle,
            certificate_end: seen.certificate_end_ms.map(WallMs),
            trial_age_ms: seen.trial_age_ms,
            data_bytes: seen.data_bytes,
            has_failover_slots: seen.has_failover_slots,
        },
    })
}

/// Where health checks are answered, as an agent says it. It goes into configurations of routers, so
/// nothing but an address may stand in it.
///
/// # Errors
/// [`Invalid`] names `check`.
pub fn check(said: String) -> Result<String, Invalid> {
    match said.strip_prefix(':') {
        None if said.is_empty() => Ok(said),
        Some(port) => address("check", &format!("localhost:{port}")).map(|_| said),
        None => address("check", &said),
    }
}

fn condition_in(condition: v1::Condition) -> Result<Condition, Invalid> {
    let kind = ConditionKind::parse(&condition.kind);
    // An agent of release 0.3.0 does not send the field, so its sentence is the only evidence.
    let is_of_own_commit = condition.own_commit_only
        || kind == ConditionKind::CommitsWait && condition.detail.starts_with(OWN_COMMIT_WAITS);
    Ok(Condition {
        kind,
        is_of_own_commit,
        since_ms: condition.since_ms,
        detail: text("conditions.detail", &condition.detail)?,
    })
}

fn receiver_in(receiver: v1::Receiver) -> Result<Receiver, Invalid> {
    let from = match receiver.from.as_str() {
        "" => None,
        from => Some(instance_name("receiver.from", from)?),
    };
    Ok(Receiver { from, streams: receiver.streams, silent_ms: receiver.silent_ms })
}

fn sender_in(sender: v1::Sender) -> Result<Sender, Invalid> {
    Ok(Sender {
        to: instance_name("senders.to", &sender.to)?,
        streams: sender.streams,
        is_sync: sender.is_sync,
        flushed: Lsn(sender.flushed),
    })
}

fn sight_in(sight: v1::Sight) -> Result<Sight, Invalid> {
    Ok(Sight {
        instance: instance_name("sights.instance", &sight.instance)?,
        answered_ms: sight.answered_ms,
        refused: sight.refused,
        tried_ms: sight.tried_ms,
    })
}

fn probe_in(probe: Option<v1::Probe>) -> Result<Probe, Invalid> {
    use v1::probe::Outcome;
    Ok(match probe.and_then(|probe| probe.outcome) {
        None => Probe::Unknown,
        Some(Outcome::AnsweredMs(ms)) => Probe::Answered(ms),
        Some(Outcome::Failed(v1::ProbeFailed { since_ms, why })) => {
            Probe::Failed { since_ms, why: text("probe.failed.why", &why)? }
        }
    })
}
