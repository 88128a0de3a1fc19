//! Converts agents' observations to and from protobuf. Every agent sends several per second, so
//! their size is limited: the sender truncates oversized fields, and the receiver refuses them.

use regent_core::id::Revision;
use regent_core::limits::{MAX_INSTANCES, MAX_TEXT_BYTES};
use regent_core::role::Lsn;
use regent_core::role::condition::{
    ConditionKind, InstanceCondition, MAX_CONDITIONS, MAX_DETAIL_BYTES, TEST_COMMIT_LOCKED_PREFIX,
};
use regent_core::role::observe::{
    AgentLossOutcome, DiscardedCommits, FencerSummary, InstanceGauges, InstanceStatusReport,
    InstanceVersions, LoginProbeResult, MAX_RESTORE_WINDOWS, PeerReachability, RestorableRanges,
    ServerRunState, TestCommitStatus, TimelineForkPoint, WalReceiverStatus, WalSenderStatus,
};
use regent_core::role::outside::ExternalPrimaryReport;
use regent_core::time::WallMs;

use super::InvalidField;
use super::cluster::parse_address;
use super::common::{epoch_to_proto, parse_instance_name, parse_text};
use super::logical_slots::{slot_sample_from_proto, slot_sample_to_proto};
use super::role::{
    check_max_len, directive_number_from_proto, directive_number_to_proto, epoch_or_none,
    wal_position_from_proto, wal_position_to_proto,
};
use crate::pb::v1;

/// Maximum number of an external primary's unresponsive hosts that an approval request lists.
const MAX_SILENT_HOSTS: usize = 4;

fn without_agent_to_proto(fate: Option<AgentLossOutcome>) -> v1::observation::WithoutAgent {
    use v1::observation::WithoutAgent as Wire;
    match fate {
        None => Wire::Unspecified,
        Some(AgentLossOutcome::KilledAtDeadline) => Wire::KilledAtDeadline,
        Some(AgentLossOutcome::KilledAfterGrace) => Wire::KilledAfterGrace,
        Some(AgentLossOutcome::KeepsRunning) => Wire::KeepsRunning,
    }
}

/// Returns `None` if the value is unset or comes from a later release.
fn without_agent_from_proto(number: i32) -> Option<AgentLossOutcome> {
    use v1::observation::WithoutAgent as Wire;
    match Wire::try_from(number).ok()? {
        Wire::Unspecified => None,
        Wire::KilledAtDeadline => Some(AgentLossOutcome::KilledAtDeadline),
        Wire::KilledAfterGrace => Some(AgentLossOutcome::KilledAfterGrace),
        Wire::KeepsRunning => Some(AgentLossOutcome::KeepsRunning),
    }
}

/// Truncates text from PostgreSQL or the operating system and replaces control characters, so that
/// the coordinator never refuses a report because of that text.
fn sanitize_text(text: &str) -> String {
    sanitize_text_to(text, MAX_TEXT_BYTES)
}

pub(super) fn sanitize_text_to(text: &str, max_bytes: usize) -> String {
    let mut clean = String::with_capacity(text.len().min(max_bytes));
    for c in text.chars() {
        if clean.len() + c.len_utf8() > max_bytes {
            break;
        }
        clean.push(if c.is_control() && c != '\n' && c != '\t' { ' ' } else { c });
    }
    clean
}

pub fn observation_to_proto(seen: &InstanceStatusReport) -> v1::Observation {
    use v1::observation::Run as R;
    let run = match seen.run_state {
        ServerRunState::Down => R::Down,
        ServerRunState::Starting => R::Starting,
        ServerRunState::Standby => R::Standby,
        ServerRunState::Primary => R::Primary,
        ServerRunState::Stopping => R::Stopping,
        ServerRunState::Rebuilding => R::Rebuilding,
    };
    v1::Observation {
        run: run.into(),
        stopped_in_order: seen.was_stopped_cleanly,
        position: seen.position.as_ref().map(wal_position_to_proto),
        // Coordinators of older releases route reads by this field, so it stays the total.
        replay_lag_bytes: seen.total_lag_bytes(),
        unreceived_bytes: seen.unreceived_bytes,
        receiver: seen.receiver.as_ref().map(|receiver| v1::Receiver {
            from: receiver.upstream.as_ref().map(ToString::to_string).unwrap_or_default(),
            streams: receiver.is_streaming,
            silent_ms: receiver.silent_ms,
        }),
        senders: seen.senders.iter().take(MAX_INSTANCES).map(sender_to_proto).collect(),
        probe: probe_to_proto(&seen.probe),
        canary: seen
            .test_commit
            .as_ref()
            .map(|canary| v1::Canary { age_ms: canary.age_ms, returned: canary.succeeded }),
        set_in_force: seen.active_sync_set.map_or(0, |set| set.0),
        covered: seen.replicated_sync_set.map_or(0, |set| set.0),
        prepared: seen.checkpointed_switchover.map_or(0, |operation| operation.0),
        serving: Some(epoch_to_proto(seen.serving_epoch)),
        sights: seen.peer_probes.iter().take(MAX_INSTANCES).map(peer_probe_to_proto).collect(),
        seen: Some(directive_number_to_proto(seen.accepted_directive)),
        doing: sanitize_text(&seen.current_step),
        problem: sanitize_text(&seen.problem),
        tampered: sanitize_text(&seen.sync_commit_tampering),
        works: seen.is_postmaster_active,
        disk_free_bytes: seen.disk_free_bytes,
        slowest_fence_ms: seen.fencer.slowest_fence_ms,
        fence_budget_ms: seen.fencer.fence_budget_ms,
        watchdog_ms: seen.fencer.watchdog_ms,
        kernel_deadline: seen.fencer.has_kernel_deadline,
        without_agent: without_agent_to_proto(seen.fencer.without_agent).into(),
        agent_version: sanitize_text(&seen.versions.agent),
        fencer_version: sanitize_text(&seen.versions.fencer),
        check: seen.health_check_address.clone(),
        conditions: seen.conditions.iter().take(MAX_CONDITIONS).map(condition_to_proto).collect(),
        worked: seen.completed_maintenance.0,
        lowers: seen.restart_lowers_setting,
        struck: seen.last_injected_fault.0,
        lacks_site_slot: seen.lacks_site_slot,
        logical_slots: seen.logical_slots.as_ref().map(slot_sample_to_proto),
        has_no_data: seen.has_no_data,
        may_have_clients: seen.may_have_clients,
        restorable: seen.restore_windows.as_ref().map(restorable_ranges_to_proto),
        discarded: seen.discarded.as_ref().map(discarded_to_proto),
        ended_at_fork: seen.ended_at_fork.map(|it| v1::Fork { at: it.at.0, timeline: it.timeline }),
        rest_ms: seen.idle_interval_ms,
        commit_us: seen.gauges.commit_us,
        least_free_bytes: seen.gauges.min_free_bytes,
        trial_age_ms: seen.gauges.self_test_age_ms,
        certificate_end_ms: seen.gauges.certificate_expires_at.map(|at| at.0),
        data_bytes: seen.gauges.data_bytes,
        has_failover_slots: seen.gauges.has_failover_slots,
        bundle: seen.gauges.ca_bundle_hash,
        source: seen.source.as_deref().map(source_report_to_proto),
    }
}

/// The WAL that a standby has received and not replayed.
pub const fn replay_backlog_bytes(seen: &v1::Observation) -> u64 {
    seen.replay_lag_bytes.saturating_sub(seen.unreceived_bytes)
}

fn source_report_to_proto(it: &ExternalPrimaryReport) -> v1::SourceReport {
    let short = |text: &String| sanitize_text_to(text, MAX_DETAIL_BYTES);
    v1::SourceReport {
        probed_for: it.probed_for_takeover.map_or(0, |id| id.0),
        age_ms: it.probe_age_ms,
        writable: it.writable_host.as_ref().map(short),
        unclear: it.maybe_writable_reason.as_ref().map(short),
        silent: it.unreachable_hosts.iter().take(MAX_SILENT_HOSTS).map(short).collect(),
        tip: it.furthest_position.as_ref().map(wal_position_to_proto),
        behind_ms: it.lag_ms,
        end: it.final_position.as_ref().map(wal_position_to_proto),
        shut_down: it.ends_with_shutdown,
        stayed_down: it.stayed_down,
        passwords: it.passwords_checksum,
    }
}

fn source_report_from_proto(it: v1::SourceReport) -> Box<ExternalPrimaryReport> {
    let short = |text: &String| sanitize_text_to(text, MAX_DETAIL_BYTES);
    Box::new(ExternalPrimaryReport {
        probed_for_takeover: (it.probed_for > 0).then_some(Revision(it.probed_for)),
        probe_age_ms: it.age_ms,
        writable_host: it.writable.as_ref().map(short),
        maybe_writable_reason: it.unclear.as_ref().map(short),
        unreachable_hosts: it.silent.iter().take(MAX_SILENT_HOSTS).map(short).collect(),
        furthest_position: it.tip.map(wal_position_from_proto),
        lag_ms: it.behind_ms,
        final_position: it.end.map(wal_position_from_proto),
        ends_with_shutdown: it.shut_down,
        stayed_down: it.stayed_down,
        passwords_checksum: it.passwords,
    })
}

/// Converts the time ranges to which a service can be restored.
pub fn restorable_ranges_to_proto(it: &RestorableRanges) -> v1::Restorable {
    let window =
        |(from, to): &(WallMs, WallMs)| v1::restorable::Window { from_ms: from.0, to_ms: to.0 };
    v1::Restorable {
        windows: it.windows.iter().map(window).collect(),
        newest_backup_ms: it.newest_backup.map(|at| at.0),
        highest_timeline: it.highest_timeline,
        backup_age_limit_ms: it.backup_age_limit_ms,
    }
}

pub(super) fn discarded_to_proto(it: &DiscardedCommits) -> v1::Discarded {
    v1::Discarded {
        fork: it.fork.0,
        timeline: it.timeline,
        count: it.count,
        partial: it.is_partial,
        kept_in: sanitize_text(&it.kept_in),
    }
}

fn discarded_from_proto(it: v1::Discarded) -> Result<DiscardedCommits, InvalidField> {
    let kept_in = parse_text("kept_in", &it.kept_in)?;
    Ok(DiscardedCommits {
        fork: Lsn(it.fork),
        timeline: it.timeline,
        count: it.count,
        is_partial: it.partial,
        kept_in,
    })
}

fn restorable_from_proto(it: v1::Restorable) -> RestorableRanges {
    let newest = it.windows.iter().skip(it.windows.len().saturating_sub(MAX_RESTORE_WINDOWS));
    RestorableRanges {
        windows: newest.map(|it| (WallMs(it.from_ms), WallMs(it.to_ms))).collect(),
        newest_backup: it.newest_backup_ms.map(WallMs),
        highest_timeline: it.highest_timeline,
        backup_age_limit_ms: it.backup_age_limit_ms,
    }
}

fn condition_to_proto(condition: &InstanceCondition) -> v1::Condition {
    v1::Condition {
        kind: condition.kind.as_str().to_owned(),
        since_ms: condition.since_ms,
        detail: sanitize_text_to(&condition.detail, MAX_DETAIL_BYTES),
        own_commit_only: condition.is_test_commit_locked,
    }
}

fn sender_to_proto(sender: &WalSenderStatus) -> v1::Sender {
    v1::Sender {
        to: sender.standby.to_string(),
        streams: sender.is_streaming,
        is_sync: sender.is_sync,
        flushed: sender.flush_lsn.0,
    }
}

fn peer_probe_to_proto(sight: &PeerReachability) -> v1::Sight {
    v1::Sight {
        instance: sight.instance.to_string(),
        answered_ms: sight.last_answer_age_ms,
        refused: sight.refused,
        tried_ms: sight.last_attempt_age_ms,
    }
}

fn probe_to_proto(probe: &LoginProbeResult) -> Option<v1::Probe> {
    use v1::probe::Outcome;
    let outcome = match probe {
        LoginProbeResult::Unknown => return None,
        LoginProbeResult::Answered(ms) => Outcome::AnsweredMs(*ms),
        LoginProbeResult::Failed { since_ms, reason } => {
            Outcome::Failed(v1::ProbeFailed { since_ms: *since_ms, why: sanitize_text(reason) })
        }
    };
    Some(v1::Probe { outcome: Some(outcome) })
}

/// Parses an agent's observation.
///
/// # Errors
/// [`InvalidField`] identifies the bad field.
pub fn observation_from_proto(seen: v1::Observation) -> Result<InstanceStatusReport, InvalidField> {
    use v1::observation::Run as R;
    let run_state = match R::try_from(seen.run) {
        Ok(R::Down) => ServerRunState::Down,
        Ok(R::Starting) => ServerRunState::Starting,
        Ok(R::Standby) => ServerRunState::Standby,
        Ok(R::Primary) => ServerRunState::Primary,
        Ok(R::Stopping) => ServerRunState::Stopping,
        Ok(R::Rebuilding) => ServerRunState::Rebuilding,
        Err(_) => {
            let problem = format!("{} is not known", seen.run);
            return Err(InvalidField::new("run", problem, "upgrade to a release that supports it"));
        }
    };
    check_max_len("senders", seen.senders.len(), MAX_INSTANCES)?;
    check_max_len("conditions", seen.conditions.len(), MAX_CONDITIONS)?;
    check_max_len("sights", seen.sights.len(), MAX_INSTANCES)?;
    let revision = |number: u64| (number > 0).then_some(Revision(number));
    Ok(InstanceStatusReport {
        run_state,
        was_stopped_cleanly: seen.stopped_in_order,
        position: seen.position.map(wal_position_from_proto),
        replay_lag_bytes: replay_backlog_bytes(&seen),
        unreceived_bytes: seen.unreceived_bytes.min(seen.replay_lag_bytes),
        receiver: seen.receiver.map(receiver_from_proto).transpose()?,
        senders: seen.senders.into_iter().map(sender_from_proto).collect::<Result<_, _>>()?,
        probe: probe_from_proto(seen.probe)?,
        test_commit: seen
            .canary
            .map(|c| TestCommitStatus { age_ms: c.age_ms, succeeded: c.returned }),
        active_sync_set: revision(seen.set_in_force),
        replicated_sync_set: revision(seen.covered),
        checkpointed_switchover: revision(seen.prepared),
        serving_epoch: epoch_or_none(seen.serving),
        peer_probes: seen
            .sights
            .into_iter()
            .map(peer_probe_from_proto)
            .collect::<Result<_, _>>()?,
        accepted_directive: directive_number_from_proto(seen.seen),
        current_step: parse_text("doing", &seen.doing)?,
        problem: parse_text("problem", &seen.problem)?,
        sync_commit_tampering: parse_text("tampered", &seen.tampered)?,
        is_postmaster_active: seen.works,
        disk_free_bytes: seen.disk_free_bytes,
        fencer: FencerSummary {
            slowest_fence_ms: seen.slowest_fence_ms,
            fence_budget_ms: seen.fence_budget_ms,
            watchdog_ms: seen.watchdog_ms,
            has_kernel_deadline: seen.kernel_deadline,
            without_agent: without_agent_from_proto(seen.without_agent),
        },
        versions: InstanceVersions {
            agent: parse_text("agent_version", &seen.agent_version)?,
            fencer: parse_text("fencer_version", &seen.fencer_version)?,
        },
        health_check_address: parse_health_check_address(seen.check)?,
        conditions: seen
            .conditions
            .into_iter()
            .map(condition_from_proto)
            .collect::<Result<_, _>>()?,
        completed_maintenance: Revision(seen.worked),
        restart_lowers_setting: seen.lowers,
        last_injected_fault: Revision(seen.struck),
        source: seen.source.map(source_report_from_proto),
        lacks_site_slot: seen.lacks_site_slot,
        logical_slots: seen.logical_slots.map(slot_sample_from_proto),
        has_no_data: seen.has_no_data,
        may_have_clients: seen.may_have_clients,
        restore_windows: seen.restorable.map(restorable_from_proto),
        discarded: seen.discarded.map(discarded_from_proto).transpose()?,
        ended_at_fork: seen
            .ended_at_fork
            .map(|it| TimelineForkPoint { at: Lsn(it.at), timeline: it.timeline }),
        idle_interval_ms: seen.rest_ms,
        gauges: InstanceGauges {
            commit_us: seen.commit_us,
            min_free_bytes: seen.least_free_bytes,
            ca_bundle_hash: seen.bundle,
            certificate_expires_at: seen.certificate_end_ms.map(WallMs),
            self_test_age_ms: seen.trial_age_ms,
            data_bytes: seen.data_bytes,
            has_failover_slots: seen.has_failover_slots,
        },
    })
}

/// Validates the address at which an agent serves health checks. It is copied into router
/// configurations, so it must contain nothing but an address.
///
/// # Errors
/// [`InvalidField`] for the field `check`.
pub fn parse_health_check_address(reported: String) -> Result<String, InvalidField> {
    match reported.strip_prefix(':') {
        None if reported.is_empty() => Ok(reported),
        Some(port) => parse_address("check", &format!("localhost:{port}")).map(|_| reported),
        None => parse_address("check", &reported),
    }
}

fn condition_from_proto(condition: v1::Condition) -> Result<InstanceCondition, InvalidField> {
    let kind = ConditionKind::parse(&condition.kind);
    // An agent of release 0.3.0 does not send `own_commit_only`, so infer it from the detail text.
    let is_test_commit_locked = condition.own_commit_only
        || kind == ConditionKind::CommitsWait
            && condition.detail.starts_with(TEST_COMMIT_LOCKED_PREFIX);
    Ok(InstanceCondition {
        kind,
        is_test_commit_locked,
        since_ms: condition.since_ms,
        detail: parse_text("conditions.detail", &condition.detail)?,
    })
}

fn receiver_from_proto(receiver: v1::Receiver) -> Result<WalReceiverStatus, InvalidField> {
    let upstream = match receiver.from.as_str() {
        "" => None,
        upstream => Some(parse_instance_name("receiver.from", upstream)?),
    };
    Ok(WalReceiverStatus {
        upstream,
        is_streaming: receiver.streams,
        silent_ms: receiver.silent_ms,
    })
}

fn sender_from_proto(sender: v1::Sender) -> Result<WalSenderStatus, InvalidField> {
    Ok(WalSenderStatus {
        standby: parse_instance_name("senders.to", &sender.to)?,
        is_streaming: sender.streams,
        is_sync: sender.is_sync,
        flush_lsn: Lsn(sender.flushed),
    })
}

fn peer_probe_from_proto(sight: v1::Sight) -> Result<PeerReachability, InvalidField> {
    Ok(PeerReachability {
        instance: parse_instance_name("sights.instance", &sight.instance)?,
        last_answer_age_ms: sight.answered_ms,
        refused: sight.refused,
        last_attempt_age_ms: sight.tried_ms,
    })
}

fn probe_from_proto(probe: Option<v1::Probe>) -> Result<LoginProbeResult, InvalidField> {
    use v1::probe::Outcome;
    Ok(match probe.and_then(|probe| probe.outcome) {
        None => LoginProbeResult::Unknown,
        Some(Outcome::AnsweredMs(ms)) => LoginProbeResult::Answered(ms),
        Some(Outcome::Failed(v1::ProbeFailed { since_ms, why })) => {
            LoginProbeResult::Failed { since_ms, reason: parse_text("probe.failed.why", &why)? }
        }
    })
}
