//! `regent pause` and `regent resume`: turn automatic failover of a service off and on.
//!
//! Operators pause a service in order to stop its agents. Both commands therefore report on the
//! primary's fencer, the watchdog process that normally kills PostgreSQL when the agent stops
//! renewing its lease.

use std::time::Duration;

use regent_core::limits::AGENT_SHUTDOWN_GRACE_MS;
use regent_core::spec::{DeadlineCause, Policy, ReplicationMode};
use regent_core::state::version::STRICT_EVIDENCE_LEVEL;
use regent_rpc::convert::topology::service_from_proto;
use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::observation::{Run, WithoutAgent};
use serde_json::json;
use tokio::time::Instant;

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::CliResult;
use crate::render::json;

/// Maximum wait for the primary's fencer to drop its kill deadline. That happens after the next
/// lease renewal, so a longer delay indicates a problem with the agent.
const DISARM_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum age of an agent's last report. Beyond it, the agent is not expected to receive the
/// pause.
const MAX_REPORT_AGE_MS: u64 = 3_000;

/// Options of `pause` and `resume`.
#[derive(Debug, clap::Args)]
#[command(after_help = super::windows::COMPARISON_HELP)]
pub struct PauseArgs {
    /// Name of the service
    pub service: String,
    /// Reason for this action, which is recorded in the audit log
    #[arg(long)]
    pub reason: String,
}

/// How the primary's fencer (the watchdog that kills PostgreSQL on lease expiry) has reacted to a
/// pause.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PausedFencerState {
    /// The service has no primary, so there is nothing to disarm.
    NoPrimary,
    /// The primary's server is not running, and the pause keeps a failover from replacing it.
    PrimaryDown,
    Disarmed,
    /// The fencer keeps its kill deadline despite the pause, because of a policy key or of the
    /// feature level.
    KeepsDeadline {
        cause: String,
        is_degraded: bool,
    },
    /// The agent has not confirmed the pause yet.
    Pending,
    AgentSilent,
    /// The agent or the Raft leader runs a release that does not report the fencer's state.
    OlderRelease(ReplicationMode),
    /// The query to the coordinators failed. Contains the error message.
    Unknown(String),
}

impl PausedFencerState {
    fn from_explanation(policy: &Policy, level: u32, answer: &v1::ExplainResponse) -> Self {
        let Some(role) = answer.role.as_ref().filter(|role| !role.holder.is_empty()) else {
            return Self::NoPrimary;
        };
        let Some(seen) = primary_report(answer) else { return Self::AgentSilent };
        // The last renewal must mention this pause, because an older report could refer to an
        // earlier pause.
        let last = last_renewal(answer);
        let is_recorded =
            role.paused.as_ref().zip(last).is_some_and(|(it, last)| last.pause >= it.since);
        let is_unlimited = last.is_some_and(|it| it.hold_limit_ms == 0 && it.rpo.is_none());
        let keeps_deadline = policy.deadline_kept_in_pause(level >= STRICT_EVIDENCE_LEVEL).map(
            |cause| match cause {
                DeadlineCause::Key(key) => format!("policy.{key}"),
                DeadlineCause::FeatureLevel => format!("feature level {level}"),
            },
        );
        match (seen.without_agent(), keeps_deadline) {
            _ if seen.run() == Run::Down => Self::PrimaryDown,
            (WithoutAgent::KeepsRunning, None) if is_recorded => Self::Disarmed,
            (WithoutAgent::KilledAtDeadline, Some(cause)) if is_unlimited => {
                Self::KeepsDeadline { cause, is_degraded: role.unprotected }
            }
            (WithoutAgent::Unspecified, _)
                if role.fence.is_none()
                    && (is_recorded || policy.mode == ReplicationMode::Quorum) =>
            {
                Self::OlderRelease(policy.mode)
            }
            _ => Self::Pending,
        }
    }

    /// Returns whether the fencer has dropped its kill deadline, or `None` if that is unknown.
    fn is_disarmed(&self) -> Option<bool> {
        match self {
            Self::Disarmed => Some(true),
            Self::KeepsDeadline { .. } => Some(false),
            _ => None,
        }
    }

    fn warning(&self, primary: &str) -> Option<String> {
        let cause = match self {
            Self::NoPrimary | Self::Disarmed => return None,
            Self::PrimaryDown => {
                return Some(format!(
                    "The server on primary {primary} is down, and Regent does not fail over during \
                     a pause. Check `regent status` before you stop anything else"
                ));
            }
            Self::KeepsDeadline { cause, is_degraded } => {
                let others = match is_degraded {
                    true => {
                        "Keep the coordinators running too, because this primary has no \
                         synchronous standby"
                    }
                    false => "You can stop the coordinators and the other agents",
                };
                return Some(format!(
                    "Because of {cause}, the pause does not disarm the fencer of primary \
                     {primary}. If you stop the primary's agent, the fencer (its watchdog process) \
                     kills the server, possibly as soon as the lease expires, so switch over first. \
                     {others}"
                ));
            }
            Self::OlderRelease(ReplicationMode::Lease) => {
                return Some(format!(
                    "The agent of primary {primary} has received the pause. That agent or the \
                     leading coordinator runs an older release, so `regent resume` may restart the \
                     primary if the agent was stopped for a long time"
                ));
            }
            Self::OlderRelease(ReplicationMode::Quorum) => {
                format!(
                    "The agent of primary {primary} or the leading coordinator runs an older \
                     release"
                )
            }
            Self::Pending => format!("The agent of primary {primary} has not confirmed the pause"),
            Self::AgentSilent => format!("The agent of primary {primary} is not reporting"),
            Self::Unknown(why) => format!("The state of the primary is unknown: {why}"),
        };
        Some(format!(
            "{cause}. The primary's fencer may still kill the server if the agent or the \
             coordinators are down, so keep them running"
        ))
    }
}

fn primary_agent_status(answer: &v1::ExplainResponse) -> Option<&v1::Fact> {
    let primary = &answer.role.as_ref()?.holder;
    answer.instances.iter().find(|it| it.instance == *primary)?.fact.as_ref()
}

/// Returns the latest report of the primary's agent, or `None` if the agent is disconnected or the
/// report is stale.
fn primary_report(answer: &v1::ExplainResponse) -> Option<&v1::Observation> {
    let fact = primary_agent_status(answer)?;
    fact.observation.as_ref().filter(|_| fact.lost_ms.is_none() && fact.age_ms <= MAX_REPORT_AGE_MS)
}

/// Returns the report sent with the current primary's last committed lease renewal.
fn last_renewal(answer: &v1::ExplainResponse) -> Option<&v1::HolderReport> {
    let epoch = &answer.role.as_ref()?.epoch;
    answer.said.as_ref().filter(|said| said.epoch == *epoch)?.report.as_ref()
}

async fn explain(cluster: &ClusterClient, service: &str) -> CliResult<v1::ExplainResponse> {
    let request = v1::ExplainRequest { service: service.to_owned() };
    cluster.call("read the state of the primary", method::EXPLAIN, &request).await
}

/// Polls until the primary's fencer has reacted to the pause, or the wait times out. Returns the
/// fencer's state and the primary's name.
async fn await_fencer(
    cluster: &ClusterClient,
    service: &str,
) -> Result<(PausedFencerState, String), String> {
    let request = v1::GetServiceRequest { name: service.to_owned(), read: None };
    let found = cluster.call("read the policy", method::GET_SERVICE, &request).await;
    let row =
        found.map_err(|error| error.to_string())?.service.ok_or("the service no longer exists")?;
    let policy = service_from_proto(row).map_err(|error| error.to_string())?.spec.policy;
    let level = crate::level::feature_level(cluster).await.map_err(|error| error.to_string())?;
    let end = Instant::now() + DISARM_TIMEOUT;
    loop {
        let answer = explain(cluster, service).await.map_err(|error| error.to_string())?;
        let fencer = PausedFencerState::from_explanation(&policy, level, &answer);
        if fencer != PausedFencerState::Pending || Instant::now() >= end {
            return Ok((fencer, answer.role.map(|role| role.holder).unwrap_or_default()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Runs `regent pause`. The pause takes effect whatever the fencer does, so the fencer's state can
/// cause a warning but never an error.
pub async fn pause(
    context: &CommandContext,
    PauseArgs { service, reason }: PauseArgs,
) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let request =
        v1::PauseRequest { request: cluster.next_request_id(), service: service.clone(), reason };
    let stamp =
        cluster.call_write(&format!("pause {service:?}"), method::PAUSE, &request).await?.stamp;
    let (fencer, primary) = await_fencer(&cluster, &service)
        .await
        .unwrap_or_else(|why| (PausedFencerState::Unknown(why), String::new()));
    let paused = format!("{service} is paused: no automatic failover until `regent resume`");
    context.out.print(
        || {
            let (stamp, disarmed) = (json::response_stamp(&stamp), fencer.is_disarmed());
            json!({ "service": service, "paused": true, "fencer_disarmed": disarmed, "stamp": stamp })
        },
        || match fencer {
            PausedFencerState::Disarmed => format!(
                "{paused}\nprimary {primary} keeps running if you stop the agents or the coordinators"
            ),
            _ => paused.clone(),
        },
    );
    fencer.warning(&primary).inspect(|warning| context.out.note(warning));
    Ok(())
}

/// Runs `regent resume`.
pub async fn resume(
    context: &CommandContext,
    PauseArgs { service, reason }: PauseArgs,
) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let request =
        v1::ResumeRequest { request: cluster.next_request_id(), service: service.clone(), reason };
    let stamp =
        cluster.call_write(&format!("resume {service:?}"), method::RESUME, &request).await?.stamp;
    context.out.print(
        || json!({ "service": service, "paused": false, "stamp": json::response_stamp(&stamp) }),
        || format!("{service} is resumed: automatic failover is enabled again"),
    );
    warn_if_unstoppable(context, &cluster, &service).await;
    Ok(())
}

/// Warns if the primary's agent is unreachable while a pause or a shutdown grace period lets the
/// primary keep running after its lease expires.
pub(super) async fn warn_if_unstoppable(
    context: &CommandContext,
    cluster: &ClusterClient,
    service: &str,
) {
    /// Timeout for the check. It is short so that a warning does not delay a failover.
    const CHECK_TIMEOUT: Duration = Duration::from_millis(300);
    if let Ok(Ok(answer)) = tokio::time::timeout(CHECK_TIMEOUT, explain(cluster, service)).await {
        unstoppable_warning(&answer).inspect(|warning| context.out.note(warning));
    }
}

fn unstoppable_warning(answer: &v1::ExplainResponse) -> Option<String> {
    let primary = &answer.role.as_ref().filter(|_| primary_report(answer).is_none())?.holder;
    let is_in_grace = primary_agent_status(answer).is_some_and(|fact| {
        let seen = fact.observation.as_ref();
        fact.age_ms < AGENT_SHUTDOWN_GRACE_MS
            && seen.is_some_and(|it| it.without_agent() == WithoutAgent::KilledAfterGrace)
    });
    let (cause, until) = match last_renewal(answer)?.pause {
        0 if is_in_grace => ("was stopped", "its grace period of 30 s ends"),
        0 => return None,
        _ => (
            "is not reporting, and a pause has disarmed the fencer (the watchdog process) that \
             would stop the server",
            "you stop that server",
        ),
    };
    Some(format!(
        "The agent of primary {primary} {cause}. A switchover needs that agent. After a failover the old \
         primary may accept connections until the agent reports again, or until {until}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The answer for a service that was paused at revision 9, whose primary has last renewed under `pause`.
    fn answer(
        pause: u64,
        without_agent: WithoutAgent,
        lost_ms: Option<u64>,
    ) -> v1::ExplainResponse {
        let mut seen = v1::Observation::default();
        seen.set_run(Run::Primary);
        seen.set_without_agent(without_agent);
        let fact = Some(v1::Fact { age_ms: 100, lost_ms, observation: Some(seen) });
        let paused = Some(v1::RolePause { since: 9, ..Default::default() });
        let report = Some(v1::HolderReport { pause, ..Default::default() });
        v1::ExplainResponse {
            role: Some(v1::Role { holder: "pg1".into(), paused, ..Default::default() }),
            instances: vec![v1::InstanceView {
                instance: "pg1".into(),
                fact,
                ..Default::default()
            }],
            said: Some(v1::LastRenewal { report, ..Default::default() }),
            ..Default::default()
        }
    }

    #[test]
    fn only_a_connected_agent_that_has_obeyed_this_pause_counts_as_disarmed() {
        use WithoutAgent::{KeepsRunning, KilledAtDeadline, Unspecified};
        let mut policy = Policy::default_for(ReplicationMode::Quorum);
        for (answer, expected) in [
            (answer(9, KeepsRunning, None), PausedFencerState::Disarmed),
            (answer(9, KilledAtDeadline, None), PausedFencerState::Pending),
            (answer(5, KeepsRunning, None), PausedFencerState::Pending),
            (answer(9, KeepsRunning, Some(1)), PausedFencerState::AgentSilent),
            (
                answer(0, Unspecified, None),
                PausedFencerState::OlderRelease(ReplicationMode::Quorum),
            ),
        ] {
            let found =
                PausedFencerState::from_explanation(&policy, STRICT_EVIDENCE_LEVEL, &answer);
            let warns = found.warning("pg1").is_some_and(|text| text.contains("kill"));
            assert_eq!((warns, &found), (expected != PausedFencerState::Disarmed, &expected));
        }
        policy.placement.hold_limit_ms = 9_000;
        let mut limited = answer(0, KilledAtDeadline, None);
        let expected = PausedFencerState::KeepsDeadline {
            cause: "policy.hold_limit_ms".into(),
            is_degraded: false,
        };
        assert_eq!(
            PausedFencerState::from_explanation(&policy, STRICT_EVIDENCE_LEVEL, &limited),
            expected
        );
        limited
            .said
            .iter_mut()
            .flat_map(|it| &mut it.report)
            .for_each(|it| it.hold_limit_ms = 9_000);
        assert_eq!(
            PausedFencerState::from_explanation(&policy, STRICT_EVIDENCE_LEVEL, &limited),
            PausedFencerState::Pending,
            "the limit still binds"
        );
    }

    #[test]
    fn a_pause_warns_that_an_old_feature_level_keeps_the_fencer_armed() {
        let policy = Policy::default_for(ReplicationMode::Quorum);
        let armed = answer(0, WithoutAgent::KilledAtDeadline, None);
        let warning = PausedFencerState::from_explanation(&policy, 19, &armed).warning("pg1");
        assert!(warning.is_some_and(|text| text.starts_with("Because of feature level 19,")));
    }

    #[test]
    fn a_pause_warns_if_the_primary_is_already_down() {
        let mut down = answer(0, WithoutAgent::KilledAtDeadline, None);
        let facts = down.instances.iter_mut().flat_map(|it| &mut it.fact);
        facts.flat_map(|it| &mut it.observation).for_each(|it| it.set_run(Run::Down));
        let policy = Policy::default_for(ReplicationMode::Lease);
        let warning = PausedFencerState::from_explanation(&policy, STRICT_EVIDENCE_LEVEL, &down)
            .warning("pg1");
        assert!(warning.is_some_and(|text| text.contains("primary pg1 is down")));
    }

    #[test]
    fn a_primary_is_unstoppable_only_without_its_agent_and_in_a_pause_or_a_grace_period() {
        use WithoutAgent::{KeepsRunning, KilledAfterGrace, KilledAtDeadline};
        let answers = [
            answer(9, KeepsRunning, Some(1)),
            answer(0, KilledAfterGrace, Some(1)),
            answer(9, KeepsRunning, None),
            answer(0, KilledAtDeadline, Some(1)),
        ];
        assert_eq!(
            answers.map(|it| unstoppable_warning(&it).is_some()),
            [true, true, false, false]
        );
    }
}
