//! Determines whether a service accepts writes and, if not, the cause and the operator's next step.
//! Writes are reported as ok only if a test commit by the primary's agent has just succeeded.

use super::evidence::HealthEvidence;
use super::value::{HealthProblem, WriteAvailability};
use crate::decide::catalog::{Code, ProblemSeverity};
use crate::decide::failsafe_routes;
use crate::decide::roles::LeaderView;
use crate::decide::roles::verdict::{self, PrimaryHealthVerdict};
use crate::id::InstanceName;
use crate::limits::AGENT_SHUTDOWN_GRACE_MS;
use crate::reason;
use crate::reason::Reason;
use crate::role::FencerGuarantee;
use crate::role::condition::ConditionKind;
use crate::role::observe::{AgentLossOutcome, InstanceStatusReport, ServerRunState};
use crate::spec::InstanceSpec;
use crate::state::role::grant_checks::FailoverEvidence;
use crate::state::role::row::ServiceRole;

/// How long a successful test commit counts as evidence that writes work. An idle agent starts one
/// every 3.2 s, and its report may take another 0.7 s.
pub const MAX_TEST_COMMIT_AGE_MS: u64 = 4_500;

/// Conditions of a primary that keep clients from writing.
const WRITE_BLOCKING_CONDITIONS: [ConditionKind; 5] = [
    ConditionKind::RpoBlocks,
    ConditionKind::CommitsWait,
    ConditionKind::WritesRefused,
    ConditionKind::ClientsShutOut,
    ConditionKind::ApplicationRefused,
];
/// Conditions that prevent the agent's test commits, although existing client sessions may still
/// work.
const TEST_BLOCKING_CONDITIONS: [ConditionKind; 2] =
    [ConditionKind::LoginRefused, ConditionKind::ConnectionsFull];

type WriteDiagnosis = (WriteAvailability, Option<HealthProblem>);

fn down(what: Reason, next: Reason) -> WriteDiagnosis {
    (WriteAvailability::Down, Some(HealthProblem::new(Code::WritesDown, what, next)))
}

fn unknown(what: Reason, next: Reason) -> WriteDiagnosis {
    (WriteAvailability::Unknown, Some(HealthProblem::new(Code::WritesUnknown, what, next)))
}

/// Reports write availability as unknown, with the same critical severity as an outage.
fn maybe_down(what: Reason, next: Reason) -> WriteDiagnosis {
    let problem = HealthProblem::new(Code::WritesUnknown, what, next);
    (
        WriteAvailability::Unknown,
        Some(HealthProblem { severity: ProblemSeverity::Critical, ..problem }),
    )
}

impl HealthEvidence<'_> {
    /// Returns whether the service accepts writes, with the cause unless writes are ok.
    pub fn diagnose_writes(&self) -> WriteDiagnosis {
        if let Some(answer) = self.diagnose_follower() {
            return answer;
        }
        let (writes, cause) = self.diagnose_from_reports();
        let cause = cause.map(|cause| {
            let cause = self.refine_cause(writes, cause);
            // A new TLS certificate ends the outage without a failover, unless the primary is
            // already being fenced.
            let can_renew = cause.next.code() == Some("next_renew_agent")
                && self.role.is_some_and(|role| role.fence.is_none());
            let decision =
                self.quarantined_last_copy_remedy().or_else(|| self.approval_request_remedy());
            HealthProblem { next: decision.filter(|_| !can_renew).unwrap_or(cause.next), ..cause }
        });
        (writes, cause)
    }

    /// Replaces `cause` with a more specific one if a quarantine or an expired TLS certificate
    /// explains why the primary's agent does not report.
    fn refine_cause(&self, writes: WriteAvailability, cause: HealthProblem) -> HealthProblem {
        let Some((role, primary)) = self.role.zip(self.primary_spec().map(|it| &it.name)) else {
            return cause;
        };
        if let Some(what) = self.silent_quarantine_message(primary) {
            return HealthProblem { what, next: self.failed_primary_remedy(primary), ..cause };
        }
        let Some(HealthProblem { what, next, .. }) = self.expired_certificate_problem(primary)
        else {
            return cause;
        };
        let lost_route =
            self.lost_route_reason(role, &what).filter(|_| writes == WriteAvailability::Unknown);
        HealthProblem { what: lost_route.unwrap_or(what), next, ..cause }
    }

    /// Diagnoses a service that follows an external primary, and returns `None` for any other
    /// service. A takeover begins after the external primary has been stopped, so writes are down
    /// until it ends.
    fn diagnose_follower(&self) -> Option<WriteDiagnosis> {
        let service = &self.spec.name;
        if self.view.state.external_primary(service)?.begun.is_some() {
            return Some(down(reason!(health_takeover), reason!(next_explain, service)));
        }
        let what =
            match self.external_primary_reports().find_map(|(_, it)| it.writable_host.as_ref()) {
                Some(host) => reason!(health_follows, host),
                None => reason!(health_follows_none),
            };
        Some((
            WriteAvailability::Follows,
            Some(HealthProblem::new(Code::FollowsSource, what, Reason::NONE)),
        ))
    }

    fn diagnose_from_reports(&self) -> WriteDiagnosis {
        let service = &self.spec.name;
        let Some(role) = self.role else {
            return unknown(reason!(health_no_agent), reason!(next_start_agents));
        };
        if let Some(row) = self.view.state.cutovers().get(service).filter(|it| it.stops_writes()) {
            let what = reason!(health_cutover, kind = row.goal.name());
            return down(what, reason!(next_database_show, service));
        }
        let Some(holder) = self.primary_spec() else { return self.diagnose_without_primary() };
        let primary = &holder.name;
        let found =
            verdict::diagnose_primary(self.spec, service, primary, self.view.facts, self.view.now);
        if found.verdict.is_host_silent() && self.has_heard_all {
            return down(self.unreachable_reason(holder), self.failed_primary_remedy(primary));
        }
        if role.fence.is_some() {
            // A pause removes the fencer's deadline (maintenance pause rule, E5), so nothing stops
            // this primary while its agent is gone.
            return match self.recent_report(primary).is_none() && self.is_disarmed() {
                true => maybe_down(
                    reason!(health_fenced_disarmed, primary),
                    reason!(next_stop_disarmed, primary),
                ),
                false => down(reason!(health_fenced, primary), self.failed_primary_remedy(primary)),
            };
        }
        match self.recent_report(primary) {
            Some(_) if found.verdict == PrimaryHealthVerdict::PrimaryStalled => {
                let what = reason!(health_stalled, primary, why = found.reason);
                down(what, self.failed_primary_remedy(primary))
            }
            Some(seen) => self.diagnose_reporting_primary(role, primary, seen),
            None if !self.has_heard_all => unknown(reason!(health_new_leader), Reason::NONE),
            None if self.spec.instances.iter().all(|it| self.recent_report(&it.name).is_none()) => {
                let (what, next) = (reason!(health_all_silent), reason!(next_check_all_hosts));
                maybe_down(self.lost_route_reason(role, &what).unwrap_or(what), next)
            }
            None => {
                let what = match (found.verdict, self.grace_age_ms(primary)) {
                    (_, Some(ago_ms)) => {
                        let (ago_s, grace_s) = (ago_ms / 1_000, AGENT_SHUTDOWN_GRACE_MS / 1_000);
                        reason!(health_agent_in_grace, primary, ago_s, grace_s)
                    }
                    (PrimaryHealthVerdict::NotEnoughObservers, _) => {
                        reason!(health_primary_unseen, primary)
                    }
                    _ => reason!(health_agent_silent, primary),
                };
                self.diagnose_silent_primary(role, primary, what)
            }
        }
    }

    /// Diagnoses a service for which the Raft log records no primary. After the coordinators were
    /// restored from a backup, a primary may nevertheless be running.
    fn diagnose_without_primary(&self) -> WriteDiagnosis {
        let service = &self.spec.name;
        let explain = reason!(next_explain, service);
        let standbys = self.streaming_from_undeclared();
        if !standbys.is_empty() {
            return unknown(reason!(health_primary_undeclared, standbys), explain);
        }
        let case = FailoverEvidence::of(self.view.state, service, None)
            .filter(FailoverEvidence::is_former_primary_missing);
        let former = case.and_then(|case| case.last_known_primary());
        if let Some(former) = former.filter(|it| it.depends_on.is_none()) {
            return maybe_down(
                reason!(health_former_may_write, primary = former.instance),
                explain,
            );
        }
        let names = self.spec.instances.iter().map(|it| &it.name);
        let instances = Vec::from_iter(names.clone().filter(|it| self.recent_report(it).is_none()));
        if !instances.is_empty() {
            return unknown(reason!(health_no_primary), reason!(next_await_agents, instances));
        }
        match names
            .filter_map(|it| self.recent_report(it))
            .any(|it| it.run_state == ServerRunState::Primary)
        {
            true => unknown(reason!(health_no_primary), explain),
            false => down(reason!(health_no_primary), explain),
        }
    }

    /// Whether a pause has removed the deadline of the primary's fencer.
    fn is_disarmed(&self) -> bool {
        FailoverEvidence::of(self.view.state, &self.spec.name, None)
            .is_some_and(|it| it.has_renewed_in_pause())
    }

    /// Diagnoses a primary whose agent does not report. A lost write route does not prove that
    /// writes are down, because clients that query the agents directly may still write.
    fn diagnose_silent_primary(
        &self,
        role: &ServiceRole,
        primary: &InstanceName,
        why: Reason,
    ) -> WriteDiagnosis {
        let service = &self.spec.name;
        if let Some(what) = self.lost_route_reason(role, &why) {
            let next = match self.failover_command_options(None) {
                Some(options) => reason!(next_get_route_back, instance = primary, service, options),
                None => reason!(next_check_agent, instance = primary),
            };
            return maybe_down(what, next);
        }
        let what = match role.lease.is_none() && self.is_failsafe_confirmed() {
            _ if self.is_disarmed() => reason!(health_agent_down_disarmed, why),
            true => reason!(health_route_kept, why),
            false => why,
        };
        unknown(what, reason!(next_check_agent, instance = primary))
    }

    /// Returns how long ago the primary's agent was stopped, or `None` unless the shutdown grace
    /// period (E6) is still running.
    fn grace_age_ms(&self, primary: &InstanceName) -> Option<u64> {
        let LeaderView { state, facts, now, .. } = *self.view;
        let is_recorded =
            FailoverEvidence::of(state, &self.spec.name, None)?.last_renewal()?.report.armed
                == FencerGuarantee::Weak;
        let is_requested =
            self.primary_agent_loss_outcome() == Some(AgentLossOutcome::KilledAfterGrace);
        let age_ms = facts.latest_report(&self.spec.name, primary)?.age(now).as_ms();
        (is_requested && is_recorded && age_ms < AGENT_SHUTDOWN_GRACE_MS).then_some(age_ms)
    }

    fn is_failsafe_confirmed(&self) -> bool {
        let LeaderView { state, facts, now, .. } = *self.view;
        failsafe_routes::route_remaining_ms(state, facts, &self.spec.name, now).is_some()
    }

    /// Extends `why` to say that the primary lost its write route when its lease expired. Returns
    /// `None` if the primary still has a lease, or keeps the route under the failsafe write route
    /// rule (K9).
    fn lost_route_reason(&self, role: &ServiceRole, why: &Reason) -> Option<Reason> {
        if role.lease.is_some() || self.is_failsafe_confirmed() {
            return None;
        }
        Some(
            match failsafe_routes::can_outlive_lease(&FailoverEvidence::of(
                self.view.state,
                &self.spec.name,
                None,
            )?) {
                true => reason!(health_route_gone, why),
                false => reason!(health_route_not_held, why),
            },
        )
    }

    /// The standbys that receive WAL from a server that is not a declared instance.
    fn streaming_from_undeclared(&self) -> Vec<&InstanceName> {
        let streams = |name: &&InstanceName| {
            self.recent_report(name).and_then(|it| it.receiver.as_ref()).is_some_and(|receiver| {
                let source = receiver.upstream.as_ref().and_then(|it| self.spec.instance(it));
                receiver.is_streaming && source.is_none()
            })
        };
        self.spec.instances.iter().map(|it| &it.name).filter(streams).collect()
    }

    /// Returns the time since the primary's last test commit succeeded, or `None` if it failed or
    /// there was none.
    fn commit_age_ms(&self) -> Option<u64> {
        let fact = self.recent_received_report(&self.primary_spec()?.name)?;
        let commit =
            fact.observation.test_commit.as_ref().filter(|it| it.succeeded == Some(true))?;
        Some(commit.age_ms.saturating_add(fact.age(self.view.now).as_ms()))
    }

    /// Returns the time since the primary was last known to be healthy, which is when an outage
    /// would start to count. For an idle agent this is its last report, because its infrequent test
    /// commits would add seconds to each switchover.
    pub fn last_healthy_age_ms(&self) -> Option<u64> {
        let fact = self.recent_received_report(&self.primary_spec()?.name)?;
        match fact.observation.idle_interval_ms {
            0 => self.commit_age_ms(),
            _ => Some(fact.age(self.view.now).as_ms()),
        }
    }

    fn diagnose_reporting_primary(
        &self,
        role: &ServiceRole,
        primary: &InstanceName,
        seen: &InstanceStatusReport,
    ) -> WriteDiagnosis {
        let is_without_lease =
            role.lease.is_none() && role.can_expiry_prove_fencing(self.spec.policy.mode);
        if seen.run_state == ServerRunState::Down && is_without_lease && role.paused.is_some() {
            let next = reason!(next_resume_to_start, service = self.spec.name);
            return down(reason!(health_down_in_pause, primary), next);
        }
        if seen.run_state != ServerRunState::Primary {
            let what = match role.promoted {
                None => reason!(health_closed, primary),
                Some(_) => reason!(health_not_running, primary, state = seen.run_state.as_str()),
            };
            let what = match start_failure_cause(seen) {
                Some(why) => reason!(health_cannot_start, what, why),
                None => what,
            };
            return down(what, self.failed_primary_remedy(primary));
        }
        let commits = self.commit_age_ms().is_some_and(|ms| ms <= MAX_TEST_COMMIT_AGE_MS);
        let is_open = role.routes_open && seen.serving_epoch == role.epoch;
        let first_of = |kinds: &[ConditionKind]| {
            let mut held = kinds.iter().filter_map(|kind| seen.condition(*kind));
            let found = held.find(|it| !it.is_test_commit_locked)?;
            Some(super::problems::describe_condition(primary, found))
        };
        // A busy disk is reported as stalled after half a second, although commits may still
        // succeed.
        let is_quick = self.commit_age_ms().is_some_and(|ms| ms <= MAX_TEST_COMMIT_AGE_MS / 3);
        let stalled = first_of(&[ConditionKind::DiskStalled]).filter(|_| !is_quick);
        let is_stalled = stalled.is_some();
        let blocked = stalled.or_else(|| first_of(&WRITE_BLOCKING_CONDITIONS));
        if commits && is_open && blocked.is_none() {
            return (WriteAvailability::Ok, None);
        }
        if let Some(why) =
            first_of(&TEST_BLOCKING_CONDITIONS).filter(|_| is_open && blocked.is_none())
        {
            return unknown(why, Reason::NONE);
        }
        if let Some(answer) = self.diagnose_missing_standbys(role, primary, seen) {
            return answer;
        }
        let service = &self.spec.name;
        let is_for_rpo = seen.condition(ConditionKind::RpoBlocks).is_some();
        match blocked {
            Some(what) if is_stalled => down(what, self.failed_primary_remedy(primary)),
            Some(what) if is_for_rpo => down(what, self.blocked_by_rpo_remedy(primary)),
            Some(what) => down(what, reason!(next_fix_condition, primary)),
            None if !is_open && role.routes_open && seen.may_have_clients => {
                unknown(reason!(health_agent_resumes, primary), Reason::NONE)
            }
            None if !is_open => {
                down(reason!(health_closed, primary), self.failed_primary_remedy(primary))
            }
            None => match seen.conditions.iter().find(|it| it.is_test_commit_locked) {
                Some(lock) => {
                    unknown(super::problems::describe_condition(primary, lock), Reason::NONE)
                }
                None if self.is_postgres() => {
                    unknown(reason!(health_no_commit, primary), reason!(next_explain, service))
                }
                None => unknown(reason!(health_no_check, primary), reason!(next_explain, service)),
            },
        }
    }

    /// Reports writes as down if too few synchronous standbys stream from the primary, and returns
    /// `None` otherwise.
    fn diagnose_missing_standbys(
        &self,
        role: &ServiceRole,
        primary: &InstanceName,
        seen: &InstanceStatusReport,
    ) -> Option<WriteDiagnosis> {
        let set = role.set.as_ref()?;
        let streams = |name: &&InstanceName| {
            seen.senders.iter().any(|it| it.is_streaming && it.standby == **name)
        };
        let (connected, missing): (Vec<_>, Vec<_>) = set.members.iter().partition(streams);
        let (have, need) = (connected.len(), set.k);
        // A standby whose agent reports is the quickest one to bring back.
        let standby = missing.into_iter().min_by_key(|name| self.recent_report(name).is_none());
        let standby = standby.filter(|_| have < need as usize)?;
        let LeaderView { facts, now, .. } = *self.view;
        let mut standbys =
            verdict::collect_peer_votes(self.spec, &self.spec.name, primary, facts, now).missed_by;
        standbys.retain(|name| self.has_failed_probe(name, primary));
        if !standbys.is_empty() {
            let next = reason!(next_check_instance_link, primary, standbys);
            return Some(down(reason!(health_link_down, primary, standbys), next));
        }
        let members = Vec::from_iter(&set.members);
        let what = reason!(health_lacks_standbys, primary, have, need, members);
        Some(down(what, self.missing_standby_remedy(standby)))
    }

    /// Whether the newest probe of this standby got no answer from the primary's address.
    fn has_failed_probe(&self, standby: &str, primary: &InstanceName) -> bool {
        let one = self.spec.instances.iter().find(|one| one.name.as_str() == standby);
        let mut sights = one
            .and_then(|one| self.recent_report(&one.name))
            .into_iter()
            .flat_map(|it| &it.peer_probes);
        sights.any(|it| it.instance == *primary && it.has_failed())
    }

    /// Describes an unreachable primary, and distinguishes a dead host from a dead region. A
    /// refused connection suggests a live host, but does not prove that the server has stopped,
    /// because a firewall may have refused it.
    fn unreachable_reason(&self, holder: &InstanceSpec) -> Reason {
        let (primary, region) = (&holder.name, &holder.locality.region);
        let there = self.spec.instances.iter().filter(|it| it.locality.region == *region);
        let mut others = there.filter(|it| it.name != *primary).peekable();
        match others.peek().is_some() && others.all(|it| self.recent_report(&it.name).is_none()) {
            true => reason!(health_region_silent, region, primary),
            false
                if self.view.facts.host_refuses_connections(
                    &self.spec.name,
                    primary,
                    self.view.now,
                ) =>
            {
                reason!(health_host_refuses, primary)
            }
            false => reason!(health_host_silent, primary),
        }
    }
}

/// Returns the agent's explanation of why its server is not running. The agent reports
/// `starts_fail` only after several attempts, so the error of the last attempt is used until
/// then.
fn start_failure_cause(seen: &InstanceStatusReport) -> Option<&str> {
    let causes = [ConditionKind::StartsFail, ConditionKind::DiskFull, ConditionKind::ConfigInvalid];
    let condition = causes.into_iter().find_map(|kind| seen.condition(kind));
    Some(condition.map_or(seen.problem.as_str(), |it| &it.detail)).filter(|why| !why.is_empty())
}
