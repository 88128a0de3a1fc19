//! Builds the errors of `regent election campaign`. Most of them have the exit code 1, so scripts
//! tell them apart by the field `rule` of the JSON output.

use std::process::ExitStatus;

use regent_core::lease::holder::VoidReason;
use regent_rpc::client::{LeaseError, Session};
use regent_rpc::method;
use regent_rpc::pb::v1;

use crate::connect::{ClusterClient, error_from_call};
use crate::error::{CliError, CliResult};

/// Another client is known to have been the leader. A script may take this to mean that the job
/// runs on another host, so it must never be a guess.
const HELD_ELSEWHERE: &str = "held_elsewhere";
/// This client was not elected, and no other client is known to be the leader.
const NOT_ELECTED: &str = "not_elected";
const LEASE_LOST: &str = "lease_lost";
const COMMAND_FAILED: &str = "command_failed";

fn refusal(rule: &str, what: String) -> CliError {
    CliError { rule: Some(rule.into()), ..CliError::refused(what) }
}

/// Returns the error for a campaign that the coordinators have left in the queue.
pub(super) async fn queued_error(cluster: &ClusterClient, what: &str, election: &str) -> CliError {
    let request = v1::LeaderRequest { election: election.to_owned(), read: None };
    match cluster.call("read the election", method::LEADER, &request).await {
        Ok(answer) => explain_queue(what, &answer),
        Err(error) => {
            let unknown = refusal(NOT_ELECTED, format!("cannot {what}"))
                .with_cause_text("this client was not elected, and the leader is unknown")
                .with_cause_text(error.what);
            error.causes.into_iter().fold(unknown, CliError::with_cause_text)
        }
    }
}

/// A campaign is queued either behind a leader, or because the coordinators elect nobody for a
/// while after a restore. The election's epoch distinguishes the two. Its holder does not, because
/// a leader may have resigned by now, or may be hidden until its first renewal.
fn explain_queue(what: &str, answer: &v1::LeaderResponse) -> CliError {
    let granted = answer.election.as_ref().and_then(|election| election.epoch);
    let is_granted_since_restore = granted.zip(answer.stamp).is_some_and(|(epoch, stamp)| {
        epoch.revision != 0 && epoch.incarnation == stamp.incarnation
    });
    let what = format!("cannot {what}");
    if is_granted_since_restore {
        return refusal(HELD_ELSEWHERE, what).with_cause_text("another client is the leader");
    }
    refusal(NOT_ELECTED, what)
        .with_cause_text(
            "the coordinators were restored or recovered, and elect no leader until all earlier \
             leases have expired",
        )
        .hint("campaign again later, or with a longer --wait")
}

pub(super) async fn campaign_error(
    cluster: &ClusterClient,
    what: &str,
    error: LeaseError,
) -> CliError {
    match &error {
        LeaseError::Call(error) => error_from_call(what, error),
        LeaseError::NotWon { election, .. } => queued_error(cluster, what, election.as_str())
            .await
            .caused_by(&error)
            .hint("`regent election show` shows the current leader"),
        _ => refusal(NOT_ELECTED, format!("cannot {what}")).caused_by(&error),
    }
}

pub(super) fn lease_lost_error(election: &str, session: &Session) -> CliError {
    let why = match session.over() {
        Some(VoidReason::SessionGone) => "the session has expired or was closed",
        Some(VoidReason::NonceStale) => "another process of this client has taken over the session",
        Some(VoidReason::ClockChanged) => "this machine was rebooted, restored or cloned",
        Some(VoidReason::IncarnationChanged) => {
            "the coordinators were restored or recovered (from \
            a backup, or after losing their majority)"
        }
        Some(VoidReason::ClockDiffers) => {
            "the clock of this machine drifts relative to the coordinators' clocks"
        }
        Some(VoidReason::Closed) => "this client has closed the session",
        None => "the coordinators did not acknowledge a renewal in time, or revoked the lease",
    };
    refusal(LEASE_LOST, format!("the lease of {election:?} was lost")).with_cause_text(why).hint(
        "see `regent status`; with a longer --ttl, the lease survives longer outages of the \
            coordinators",
    )
}

pub(super) fn check_exit_status(program: &str, status: ExitStatus) -> CliResult {
    if status.success() {
        return Ok(());
    }
    let error = refusal(COMMAND_FAILED, format!("{program:?} failed"));
    Err(CliError { command_status: Some(status), ..error.with_cause_text(status.to_string()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_election_is_not_held_elsewhere_while_restored_coordinators_elect_nobody() {
        let rule = |granted: Option<(u64, u64)>| {
            let epoch = granted.map(|(incarnation, revision)| v1::Epoch { incarnation, revision });
            let answer = v1::LeaderResponse {
                stamp: Some(v1::Stamp { incarnation: 2, ..Default::default() }),
                election: Some(v1::Election { epoch, ..Default::default() }),
            };
            explain_queue("campaign", &answer).rule.expect("each error has a rule").to_string()
        };
        assert_eq!(rule(Some((2, 40))), "held_elsewhere");
        assert_eq!(rule(Some((1, 30))), "not_elected");
        assert_eq!(rule(None), "not_elected");
    }
}
