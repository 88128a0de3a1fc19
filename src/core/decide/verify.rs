//! Starts the data verifications (comparisons between copies) that a service's policy requires, and
//! aborts a running verification if the primary changes.

use super::LeaderDecision;
use super::health::{LeaderTenure, ServiceHealth};
use super::roles::LeaderView;
use crate::command::{DataVerificationCommand, StateCommand};
use crate::id::{Revision, ServiceName};
use crate::reason;
use crate::reason::Reason;
use crate::role::FenceKind;
use crate::spec::VerifyPolicy;
use crate::state::verification::{DataVerification, VerificationOutcome};
use crate::time::WallMs;
use crate::verify::VerifyEffort;

/// How long a due verification waits for all standbys to stream. After a failover, the rewound old
/// primary is the copy that most needs to be compared.
const STANDBY_WAIT_MS: u64 = 600_000;
/// The leader starts no verification while this many are running, because services often share
/// hosts and disks.
const MAX_CONCURRENT_VERIFICATIONS: usize = 4;

/// Starts and aborts data verifications on the Raft leader.
#[derive(Clone, Debug, Default)]
pub struct VerificationScheduler(LeaderTenure);

impl VerificationScheduler {
    /// Returns the commands that start or abort verifications. The caller waits for their results
    /// before calling again.
    pub fn decide(&mut self, view: &LeaderView<'_>) -> LeaderDecision {
        let (mut decision, state) = (LeaderDecision::default(), view.state);
        let mut open = 0;
        for (subject, row) in state.verifications().iter().filter(|(_, row)| row.end.is_none()) {
            open += 1;
            if state.roles().get(&row.site).is_none_or(|role| role.epoch != row.epoch) {
                let (id, reason) = (row.id, reason!(primary_changed));
                let text = format!("{subject}: {reason}; aborting verification {id}");
                let abort = DataVerificationCommand::Abort { id, reason };
                decision.propose(StateCommand::Verify(subject.clone(), abort), text);
            }
        }
        if !self.0.is_warmed_up(view) || open >= MAX_CONCURRENT_VERIFICATIONS {
            return decision;
        }
        let services = state.services().iter().filter(|(_, row)| row.spec.policy.verify.is_some());
        let services = services.map(|(name, _)| (name, std::slice::from_ref(name)));
        let pairs = state.pairs().iter().map(|(name, pair)| (name, &pair.spec.sites[..]));
        let due = services.chain(pairs).find_map(|(subject, sites)| {
            let last = state.verifications().get(subject).map(|row| &**row);
            let found = sites.iter().find_map(|site| due_verification(view, site, last))?;
            state.verification_blocker(subject).is_none().then_some((subject, found))
        });
        if let Some((subject, (effort, reason))) = due {
            let text = format!("{subject}: starting a verification because of {reason}");
            let begin = DataVerificationCommand::Begin { effort, reason };
            decision.propose(StateCommand::Verify(subject.clone(), begin), text);
        }
        decision
    }
}

/// Returns the effort and the reason if the policy of service `site` requires a verification now.
/// `last` is the previous verification.
fn due_verification(
    view: &LeaderView<'_>,
    site: &ServiceName,
    last: Option<&DataVerification>,
) -> Option<(VerifyEffort, Reason)> {
    let health = ServiceHealth::of(view, site).ok()?;
    let VerifyPolicy { every_ms, after_failover, effort } = health.spec.policy.verify?;
    let failover = newest_failover(view, site)
        .filter(|(id, _)| after_failover && last.is_none_or(|last| last.id < *id));
    let changed = |last: &&DataVerification| match &last.end {
        Some((VerificationOutcome::Aborted(why), _)) => *why == reason!(primary_changed),
        _ => false,
    };
    let (since, reason) = match (failover, last) {
        (Some((id, at)), _) => (Some(at), reason!(after_failover, id)),
        _ if every_ms == 0 => return None,
        (None, None) => (None, reason!(scheduled)),
        (None, Some(last)) => {
            // If a change of primary aborted the last verification, retry without waiting a whole
            // interval.
            let wait_ms = if changed(&last) { 0 } else { every_ms };
            (Some(WallMs(last.at.0.saturating_add(wait_ms))), reason!(scheduled))
        }
    };
    let waited_ms = since.map_or(Some(0), |since| view.wall.0.checked_sub(since.0))?;
    let all_work =
        health.spec.instances.iter().all(|one| health.check_instance_healthy(&one.name).is_ok());
    let is_cut_over = view.state.cutovers().get(site).is_some_and(|row| row.is_in_progress());
    let may_begin = health.check_primary_stable().is_ok() && !is_cut_over;
    (may_begin && (all_work || waited_ms >= STANDBY_WAIT_MS)).then_some((effort, reason))
}

/// Returns the id and start time of the newest failover that made an instance the primary.
fn newest_failover(view: &LeaderView<'_>, site: &ServiceName) -> Option<(Revision, WallMs)> {
    let keys = (site.clone(), Revision(0))..=(site.clone(), Revision(u64::MAX));
    view.state.operations().range(keys).rev().find_map(|((_, id), row)| {
        let is_failover = matches!(row.kind, FenceKind::Failover { .. }) && row.epoch.is_some();
        row.history.first().filter(|_| is_failover).map(|(.., at)| (*id, *at))
    })
}
