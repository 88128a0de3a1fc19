//! Whether a service takes writes. Only a test commit that has just returned says yes.

use std::cmp::Reverse;

use super::code::{Code, Severity};
use super::evidence::Evidence;
use super::value::{Problem, Writes};
use crate::decide::health::Health;
use crate::decide::held_routes;
use crate::decide::roles::View;
use crate::decide::roles::verdict::{self, Verdict};
use crate::id::InstanceName;
use crate::limits::AGENT_GRACE_MS;
use crate::reason;
use crate::reason::Reason;
use crate::role::Armed;
use crate::role::condition::ConditionKind;
use crate::role::observe::{Observation, Run, WithoutAgent};
use crate::spec::InstanceSpec;
use crate::state::role::judge::Case;
use crate::state::role::row::ServiceRole;

/// A test commit counts for this long after it has returned. A resting agent begins one each 3.2 s, and its
/// report may take 0.7 s more.
pub const COMMIT_WITHIN_MS: u64 = 4_500;

/// Conditions of a primary that keep clients from writing.
const BLOCK: [ConditionKind; 5] = [
    ConditionKind::RpoBlocks,
    ConditionKind::CommitsWait,
    ConditionKind::WritesRefused,
    ConditionKind::ClientsShutOut,
    ConditionKind::ApplicationRefused,
];
/// Conditions that keep the agent from testing, while the sessions of clients may work.
const BLIND: [ConditionKind; 2] = [ConditionKind::LoginRefused, ConditionKind::ConnectionsFull];

type Answer = (Writes, Option<Problem>);

fn down(what: Reason, next: Reason) -> Answer {
    (Writes::Down, Some(Problem::new(Code::WritesDown, what, next)))
}

fn unknown(what: Reason, next: Reason) -> Answer {
    (Writes::Unknown, Some(Problem::new(Code::WritesUnknown, what, next)))
}

impl Evidence<'_> {
    /// The answer, with its cause unless it is yes.
    pub fn writes(&self) -> Answer {
        if let Some(answer) = self.following() {
            return answer;
        }
        let (writes, cause) = self.by_reports();
        let quarantine = self.holder().and_then(|it| self.silent_quarantine(&it.name));
        let service = &self.spec.name;
        let way_back = (cause.is_some()
            && self.view.state.is_down_to_last_copy(service)
            && !self.role.is_some_and(ServiceRole::admits))
        .then(|| reason!(next_last_copy, service));
        let cause = cause.map(|cause| match (quarantine, way_back) {
            (Some(what), next) => Problem {
                what,
                next: next.unwrap_or_else(|| self.explain_unless_replaced()),
                ..cause
            },
            (None, Some(next)) => Problem { next, ..cause },
            (None, None) => cause,
        });
        (writes, cause)
    }

    /// A takeover that has begun follows a stop of the source, so clients wait for it.
    fn following(&self) -> Option<Answer> {
        let service = &self.spec.name;
        if self.view.state.following(service)?.begun.is_some() {
            return Some(down(reason!(health_takeover), reason!(next_explain, service)));
        }
        let what = match self.sources().find_map(|(_, it)| it.writable.as_ref()) {
            Some(host) => reason!(health_follows, host),
            None => reason!(health_follows_none),
        };
        Some((Writes::Follows, Some(Problem::new(Code::FollowsSource, what, Reason::NONE))))
    }

    fn by_reports(&self) -> Answer {
        let service = &self.spec.name;
        let Some(role) = self.role else {
            return unknown(reason!(health_no_agent), reason!(next_start_agents));
        };
        if let Some(row) = self.view.state.cutovers().get(service).filter(|it| it.stops_writes()) {
            let what = reason!(health_cutover, kind = row.goal.name());
            return down(what, reason!(next_database_show, service));
        }
        let Some(holder) = self.holder() else {
            // After a restore of the nodes, a primary may run that the log does not know.
            let is_no_primary =
                |it: &InstanceSpec| self.report(&it.name).is_some_and(|it| it.run != Run::Primary);
            let standbys = self.streaming_from_undeclared();
            if !standbys.is_empty() {
                let what = reason!(health_primary_undeclared, standbys);
                return unknown(what, reason!(next_explain, service));
            }
            let answer = if self.spec.instances.iter().all(is_no_primary) { down } else { unknown };
            return answer(reason!(health_no_primary), reason!(next_explain, service));
        };
        let primary = &holder.name;
        let found = verdict::of(self.spec, service, primary, self.view.facts, self.view.now);
        if found.verdict.is_silence() && self.has_heard_all {
            return down(self.silence_of(holder), self.explain_unless_replaced());
        }
        if role.fence.is_some() {
            return down(reason!(health_fenced, primary), Reason::NONE);
        }
        match self.report(primary) {
            Some(_) if found.verdict == Verdict::PrimaryStalled => {
                let what = reason!(health_stalled, primary, why = found.why);
                down(what, self.explain_unless_replaced())
            }
            Some(seen) => self.of_reporting(role, primary, seen),
            None if !self.has_heard_all => unknown(reason!(health_new_leader), Reason::NONE),
            None if self.spec.instances.iter().all(|it| self.report(&it.name).is_none()) => {
                let (what, next) = (reason!(health_all_silent), reason!(next_check_all_hosts));
                let what = self.without_route(role, &what).unwrap_or(what);
                let problem = Problem::new(Code::WritesUnknown, what, next);
                (Writes::Unknown, Some(Problem { severity: Severity::Critical, ..problem }))
            }
            None => {
                let what = match (found.verdict, self.grace_age_ms(primary)) {
                    (_, Some(ago_ms)) => {
                        let (ago_s, grace_s) = (ago_ms / 1_000, AGENT_GRACE_MS / 1_000);
                        reason!(health_agent_in_grace, primary, ago_s, grace_s)
                    }
                    (Verdict::NotEnoughObservers, _) => reason!(health_primary_unseen, primary),
                    _ => reason!(health_agent_silent, primary),
                };
                self.of_silent(role, primary, what)
            }
        }
    }

    /// Clients that ask the agents may still write, so a lost route does not prove that writes are down.
    fn of_silent(&self, role: &ServiceRole, primary: &InstanceName, why: Reason) -> Answer {
        let service = &self.spec.name;
        if let Some(what) = self.without_route(role, &why) {
            let next = reason!(next_get_route_back, instance = primary, service);
            let problem = Problem::new(Code::WritesUnknown, what, next);
            return (Writes::Unknown, Some(Problem { severity: Severity::Critical, ..problem }));
        }
        let case = Case::of(self.view.state, service, None);
        let what = match role.lease.is_none() && self.is_hold_confirmed() {
            _ if case.is_some_and(|case| case.has_renewed_in_pause()) => {
                reason!(health_agent_down_disarmed, why)
            }
            true => reason!(health_route_kept, why),
            false => why,
        };
        unknown(what, reason!(next_check_agent, instance = primary))
    }

    /// How long ago the primary's agent was stopped with a grace period (E6), if that has not ended.
    fn grace_age_ms(&self, primary: &InstanceName) -> Option<u64> {
        let View { state, facts, now, .. } = *self.view;
        let is_recorded =
            Case::of(state, &self.spec.name, None)?.last()?.report.armed == Armed::Weak;
        let is_requested = self.primary_without_agent() == Some(WithoutAgent::KilledAfterGrace);
        let age_ms = facts.of(&self.spec.name, primary)?.age(now).as_ms();
        (is_requested && is_recorded && age_ms < AGENT_GRACE_MS).then_some(age_ms)
    }

    fn is_hold_confirmed(&self) -> bool {
        let View { state, facts, now, .. } = *self.view;
        held_routes::left_ms(state, facts, &self.spec.name, now).is_some()
    }

    /// Adds to `why` that the primary has lost its write route together with its lease (K9), if it has.
    fn without_route(&self, role: &ServiceRole, why: &Reason) -> Option<Reason> {
        if role.lease.is_some() || role.paused.is_some() || self.is_hold_confirmed() {
            return None;
        }
        Some(match held_routes::may_hold(&Case::of(self.view.state, &self.spec.name, None)?) {
            true => reason!(health_route_gone, why),
            false => reason!(health_route_not_held, why),
        })
    }

    /// The standbys that receive WAL from a server that is not a declared instance.
    fn streaming_from_undeclared(&self) -> Vec<&InstanceName> {
        let streams = |name: &&InstanceName| {
            self.report(name).and_then(|it| it.receiver.as_ref()).is_some_and(|receiver| {
                let source = receiver.from.as_ref().and_then(|it| self.spec.instance(it));
                receiver.streams && source.is_none()
            })
        };
        self.spec.instances.iter().map(|it| &it.name).filter(streams).collect()
    }

    /// The time since the primary's last test commit returned; `None`: it failed, or there was none.
    fn commit_age_ms(&self) -> Option<u64> {
        let fact = self.fact(&self.holder()?.name)?;
        let commit = fact.observation.canary.as_ref().filter(|it| it.returned == Some(true))?;
        Some(commit.age_ms.saturating_add(fact.age(self.view.now).as_ms()))
    }

    /// The age of the moment from which an outage would count. The last test commit of a resting agent would
    /// add seconds to each switchover, so its last report without a doubt counts.
    pub fn well_age_ms(&self) -> Option<u64> {
        let fact = self.fact(&self.holder()?.name)?;
        match fact.observation.rest_ms {
            0 => self.commit_age_ms(),
            _ => Some(fact.age(self.view.now).as_ms()),
        }
    }

    fn of_reporting(
        &self,
        role: &ServiceRole,
        primary: &InstanceName,
        seen: &Observation,
    ) -> Answer {
        let is_without_lease = role.lease.is_none() && role.lapse_counts(self.spec.policy.mode);
        if seen.run == Run::Down && is_without_lease && role.paused.is_some() {
            let next = reason!(next_resume_to_start, service = self.spec.name);
            return down(reason!(health_down_in_pause, primary), next);
        }
        if seen.run != Run::Primary {
            let what = match role.promoted {
                None => reason!(health_closed, primary),
                Some(_) => reason!(health_not_running, primary, state = seen.run.as_str()),
            };
            return down(what, self.explain_unless_replaced());
        }
        let commits = self.commit_age_ms().is_some_and(|ms| ms <= COMMIT_WITHIN_MS);
        let is_open = role.routes_open && seen.serving == role.epoch;
        let first_of = |kinds: &[ConditionKind]| {
            let mut held = kinds.iter().filter_map(|kind| seen.condition(*kind));
            let found = held.find(|it| !it.is_of_own_commit())?;
            Some(super::problems::condition(primary, found))
        };
        // A busy disk is called stalled after half a second, while commits may still return.
        let is_quick = self.commit_age_ms().is_some_and(|ms| ms <= COMMIT_WITHIN_MS / 3);
        let stalled = first_of(&[ConditionKind::DiskStalled]).filter(|_| !is_quick);
        let blocked = stalled.or_else(|| first_of(&BLOCK));
        if commits && is_open && blocked.is_none() {
            return (Writes::Ok, None);
        }
        if let Some(why) = first_of(&BLIND).filter(|_| is_open && blocked.is_none()) {
            return unknown(why, Reason::NONE);
        }
        if let Some(set) = &role.set {
            let streams =
                seen.senders.iter().filter(|it| it.streams && set.members.contains(&it.to));
            let (have, need) = (streams.count(), set.k);
            if have < need as usize {
                let View { facts, now, .. } = *self.view;
                let mut standbys =
                    verdict::others(self.spec, &self.spec.name, primary, facts, now).misses;
                standbys.retain(|name| self.has_probed_in_vain(name, primary));
                if !standbys.is_empty() {
                    let next = reason!(next_check_instance_link, primary, standbys);
                    return down(reason!(health_link_down, primary, standbys), next);
                }
                let what = reason!(
                    health_lacks_standbys,
                    primary,
                    have,
                    need,
                    members = Vec::from_iter(&set.members)
                );
                return down(what, self.way_to_standbys());
            }
        }
        let next = self.explain_unless_replaced();
        let is_for_rpo = seen.condition(ConditionKind::RpoBlocks).is_some();
        match blocked {
            Some(what) if is_for_rpo => {
                down(what, reason!(next_lift_rpo, service = self.spec.name))
            }
            Some(what) => down(what, next),
            None if !is_open && role.routes_open && seen.may_have_clients => {
                unknown(reason!(health_agent_resumes, primary), Reason::NONE)
            }
            None if !is_open => down(reason!(health_closed, primary), next),
            None => match seen.conditions.iter().find(|it| it.is_of_own_commit()) {
                Some(lock) => unknown(super::problems::condition(primary, lock), Reason::NONE),
                None => unknown(reason!(health_no_commit, primary), next),
            },
        }
    }

    /// The next step for a primary that lacks standbys. Another region may have enough of them.
    fn way_to_standbys(&self) -> Reason {
        let service = &self.spec.name;
        let target = Health::of(self.view, service).ok().and_then(|health| {
            let others = self.spec.instances.iter().filter(|one| one.name != *health.primary);
            let ready = others.filter(|one| health.can_switch(&one.name).is_ok());
            ready.min_by_key(|one| {
                (self.spec.policy.placement.rank(&one.locality.region), Reverse(one.priority))
            })
        });
        match target {
            Some(one) => reason!(next_start_standby_or_switch, service, to = one.name),
            None => reason!(next_start_standby),
        }
    }

    /// Whether the newest probe of this standby got no answer from the primary's address.
    fn has_probed_in_vain(&self, standby: &str, primary: &InstanceName) -> bool {
        let one = self.spec.instances.iter().find(|one| one.name.as_str() == standby);
        let mut sights =
            one.and_then(|one| self.report(&one.name)).into_iter().flat_map(|it| &it.sights);
        sights.any(|it| it.instance == *primary && it.has_failed())
    }

    /// One host is no region.
    fn silence_of(&self, holder: &InstanceSpec) -> Reason {
        let (primary, region) = (&holder.name, &holder.locality.region);
        let there = self.spec.instances.iter().filter(|it| it.locality.region == *region);
        let mut others = there.filter(|it| it.name != *primary).peekable();
        match others.peek().is_some() && others.all(|it| self.report(&it.name).is_none()) {
            true => reason!(health_region_silent, region, primary),
            false => reason!(health_host_silent, primary),
        }
    }

    /// An open role change is a problem of its own, and has the next step.
    fn explain_unless_replaced(&self) -> Reason {
        match self.role_change() {
            Some(_) => Reason::NONE,
            None => reason!(next_explain, service = self.spec.name),
        }
    }
}
