//! The Raft leader's decisions for a service that replicates from an external primary (the source),
//! which Regent does not manage.
//!
//! When an operator starts a takeover, Regent cannot fence the source. Under the external primary
//! probe rule (O3), every reporting agent must instead probe the source's hosts after the command
//! and find none that might accept writes. The leader then picks the standby with the most WAL,
//! determines whether it has every commit under the clean source shutdown rule (O4), and promotes
//! it once the takeover is approved.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::verdict::is_report_fresh;
use super::{ReconcileAction, ReconcilePass};
use crate::command::{MaintenanceCommand, RoleCommand, StateCommand};
use crate::id::{InstanceName, Revision};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::role::MaintenanceKind;
use crate::role::observe::{InstanceStatusReport, ServerRunState};
use crate::role::outside::{
    ExternalPrimaryFinalState, ExternalPrimaryReport, ExternalTakeoverCommand,
};
use crate::spec::InstanceSpec;
use crate::state::service::ServiceLifecycle;
use crate::time::Micros;

/// Maximum age, in milliseconds, of a probe of the external primary that a takeover relies on. A
/// probe takes at most 1.5 s, and the next one starts within a second.
const MAX_PROBE_AGE_MS: u64 = 4_000;
/// How long a takeover waits for conclusive probe results before it is refused. A server that is
/// shutting down refuses logins, so its state is unclear for a while.
const INCONCLUSIVE_PROBE_TIMEOUT: Micros = Micros::from_ms(60_000);
/// How long a candidate that has all of the source's WAL waits for standbys that are still
/// replaying, because one of them may have a higher priority.
const OTHER_CANDIDATES_WAIT: Micros = Micros::from_ms(300);

/// An instance, its agent's latest observation, and the part of that observation that describes the
/// external primary.
type InstanceSourceReport<'a> =
    (&'a InstanceSpec, &'a InstanceStatusReport, &'a ExternalPrimaryReport);

/// A reason why a takeover cannot yet establish that the external primary has stopped and where its
/// WAL ends.
enum TakeoverObstacle {
    /// A problem for which the takeover is refused immediately, such as a source host that accepts
    /// writes.
    Final(Reason),
    /// A problem that may be temporary. The takeover waits, and is refused if the problem is
    /// present `INCONCLUSIVE_PROBE_TIMEOUT` after it began.
    Passing(Reason),
    /// Work in progress, such as WAL replay, for which the takeover waits without a time limit.
    Work(String),
}

impl<'a> ReconcilePass<'a> {
    /// Returns the next action for a service that follows an external primary. Returns `None` if
    /// the service follows none, or if one of its instances has already been primary under Regent.
    pub(super) fn external_primary_action(&mut self) -> Option<ReconcileAction> {
        let row = self.view.state.external_primary(self.name)?;
        let Some(id) = row.begun else { return Some(self.advance_standby_maintenance()) };
        let now = self.view.now;
        let since =
            self.memory.takeover_since.filter(|(of, _)| *of == id).map_or(now, |(_, at)| at);
        self.memory.takeover_since = Some((id, since));
        let step = |step| {
            StateCommand::Role(self.name.clone(), RoleCommand::TakeOver { step: Box::new(step) })
        };
        let refuse = |why: Reason| {
            let text = format!("refusing the takeover: {why}");
            ReconcileAction::Do(step(ExternalTakeoverCommand::Refuse(id, why)), text)
        };
        let end = match self.assess_source_end(id, now.since(since)) {
            Ok(end) => end,
            Err(TakeoverObstacle::Final(why)) => return Some(refuse(why)),
            Err(TakeoverObstacle::Passing(why))
                if now.since(since) >= INCONCLUSIVE_PROBE_TIMEOUT =>
            {
                return Some(refuse(why));
            }
            Err(TakeoverObstacle::Passing(why)) => {
                return Some(ReconcileAction::Wait(format!("the takeover is waiting: {why}")));
            }
            Err(TakeoverObstacle::Work(what)) => {
                return Some(ReconcileAction::Wait(format!("the takeover is waiting for {what}")));
            }
        };
        let text =
            match row.valid_request_for(Some(&end), &self.spec.policy.approvals, self.view.wall) {
                Some(asked) if asked.is_granted() => format!("promoting {}", end.candidate),
                Some(asked) => {
                    return Some(ReconcileAction::Wait(format!(
                        "the takeover is waiting for approval request {}",
                        asked.id
                    )));
                }
                None => "requesting approval".to_owned(),
            };
        let text = format!("no host of the source accepts writes; {text}");
        Some(ReconcileAction::Do(step(ExternalTakeoverCommand::Conclude(id, end)), text))
    }

    /// Advances the open maintenance operation while the service follows an external primary. A
    /// standby is marked done when it reports the operation finished and, except after a reload,
    /// streams again.
    fn advance_standby_maintenance(&self) -> ReconcileAction {
        let Some(work) =
            self.view.state.maintenance().get(self.name).and_then(|row| row.running_task())
        else {
            return ReconcileAction::Fine;
        };
        let is_done = |name: &&InstanceName| {
            self.view
                .facts
                .latest_report(self.name, name)
                .map(|fact| &fact.observation)
                .is_some_and(|seen| {
                    let streams =
                        seen.receiver.as_ref().is_some_and(|receiver| receiver.is_streaming);
                    seen.has_completed(work.id) && (streams || work.kind == MaintenanceKind::Reload)
                })
        };
        let done: BTreeSet<_> = work.remaining_instances().filter(is_done).cloned().collect();
        let title = format!("{} {}", work.kind.name(), work.id);
        let Some(first) = done.first().map(ToString::to_string) else {
            let next =
                work.remaining_instances().next().map(ToString::to_string).unwrap_or_default();
            return ReconcileAction::Wait(format!("{title} is waiting for {next}"));
        };
        let command = MaintenanceCommand::Advance { work: work.id, done, turn: work.turn };
        ReconcileAction::Do(
            StateCommand::Work(self.name.clone(), command),
            format!("{title}: {first} done"),
        )
    }

    /// Returns the instances whose agents have not connected since the coordinators were restored.
    /// A takeover that the backup does not contain may have promoted one of them. See the missing
    /// former primary rule (G1).
    fn unreported_since_restore(&self) -> Vec<&'a InstanceName> {
        let service = self.view.state.services().get(self.name);
        let is_restored = service.is_some_and(|it| it.life == ServiceLifecycle::Unadopted);
        let names = self.spec.instances.iter().map(|one| &one.name);
        names.filter(|name| is_restored && !self.role.instances.contains_key(*name)).collect()
    }

    /// Returns the recent reports of the agents that follow the external primary. Fails unless each
    /// of them has recently probed the source for takeover `id`, and found no host that might
    /// accept writes.
    fn checked_source_reports(
        &self,
        id: Revision,
    ) -> Result<Vec<InstanceSourceReport<'a>>, TakeoverObstacle> {
        let instances = self.unreported_since_restore();
        if !instances.is_empty() {
            return Err(TakeoverObstacle::Passing(reason!(takeover_lacks_instances, instances)));
        }
        let (view, mut heard, mut late) = (self.view, Vec::new(), Vec::new());
        for one in &self.spec.instances {
            let fact = view
                .facts
                .latest_report(self.name, &one.name)
                .filter(|fact| is_report_fresh(fact, view.now));
            let Some((fact, source)) =
                fact.and_then(|fact| Some((fact, fact.observation.source.as_deref()?)))
            else {
                continue;
            };
            let age_ms = source.probe_age_ms.saturating_add(fact.age(view.now).as_ms());
            if source.probed_for_takeover != Some(id)
                && !is_rule_disabled(Mutant::ProbedSinceCommand)
                || age_ms > MAX_PROBE_AGE_MS
            {
                late.push(&one.name);
            } else if let Some(host) = &source.writable_host
                && !is_rule_disabled(Mutant::NoWritableSource)
            {
                return Err(TakeoverObstacle::Final(reason!(source_is_writable, host)));
            }
            heard.push((one, &fact.observation, source));
        }
        if !late.is_empty() || !self.has_collected_reports {
            return Err(TakeoverObstacle::Passing(reason!(source_not_probed, instances = late)));
        }
        match heard.iter().find_map(|(.., source)| source.maybe_writable_reason.as_ref()) {
            Some(why) => Err(TakeoverObstacle::Passing(reason!(source_may_be_writable, why))),
            None => Ok(heard),
        }
    }

    /// Chooses the standby to promote in takeover `id`, and collects the evidence on whether it has
    /// all of the source's WAL. `lasts` is how long this Raft leader has known of the takeover.
    fn assess_source_end(
        &self,
        id: Revision,
        lasts: Micros,
    ) -> Result<ExternalPrimaryFinalState, TakeoverObstacle> {
        let heard = self.checked_source_reports(id)?;
        let has_data = |instance: &InstanceSpec| {
            self.role.instances.get(&instance.name).is_some_and(|row| row.data.is_some())
        };
        let copies = || {
            heard.iter().filter(|(one, seen, _)| {
                has_data(one) && seen.run_state != ServerRunState::Rebuilding
            })
        };
        if copies().any(|(.., it)| it.passwords_checksum != heard[0].2.passwords_checksum) {
            return Err(TakeoverObstacle::Final(reason!(passfiles_differ)));
        }
        let candidates = || copies().filter(|(one, ..)| self.spec.can_be_primary(one));
        let best = candidates()
            .filter_map(|(one, seen, source)| Some((*one, *seen, *source, source.final_position?)))
            .max_by_key(|(one, seen, _, end)| {
                (
                    end.external_sort_key(),
                    !seen.is_poor_promotion_candidate(),
                    one.priority,
                    Reverse(&one.name),
                )
            });
        let replays = candidates().find(|(_, seen, it)| {
            it.final_position.is_none() && seen.run_state == ServerRunState::Standby
        });
        let replay = replays
            .map(|(one, ..)| TakeoverObstacle::Work(format!("{} to replay its WAL", one.name)));
        let Some((candidate, _, source, holds)) = best else {
            return Err(replay.unwrap_or(TakeoverObstacle::Passing(reason!(no_copy_of_source))));
        };
        // Old reports count here, because a standby that has failed may have had the most WAL.
        let known = (self.spec.instances.iter())
            .filter_map(|one| self.view.facts.latest_report(self.name, &one.name))
            .filter_map(|fact| Some((&fact.observation, fact.observation.source.as_deref()?)))
            .flat_map(|(seen, it)| [it.furthest_position, it.final_position.or(seen.position)]);
        // If one agent has watched the source stay down without interruption, that evidence applies
        // to every standby whose WAL ends at the same position.
        let stayed_down = copies().any(|(.., it)| {
            it.stayed_down
                && it
                    .final_position
                    .is_some_and(|end| end.external_sort_key() == holds.external_sort_key())
        });
        let end = ExternalPrimaryFinalState {
            candidate: candidate.name.clone(),
            holds,
            standbys: copies().map(|(one, ..)| one.name.clone()).collect(),
            tip: known
                .flatten()
                .max_by_key(|position| position.external_sort_key())
                .unwrap_or(holds),
            is_shut_down: source.ends_with_shutdown && stayed_down,
            behind_ms: source.lag_ms,
            silent: source.unreachable_hosts.clone(),
        };
        match replay {
            Some(replay) if !end.is_lossless() || lasts < OTHER_CANDIDATES_WAIT => Err(replay),
            _ => Ok(end),
        }
    }
}
