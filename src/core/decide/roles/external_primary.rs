//! The leader's part in a takeover from an outside primary (protocol.md O3, O4).

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::verdict::is_fresh;
use super::{ReconcileAction, ReconcilePass};
use crate::command::{MaintenanceCommand, RoleCommand, StateCommand};
use crate::id::{InstanceName, Revision};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::role::MaintenanceKind;
use crate::role::observe::{Observation, ServerRunState};
use crate::role::outside::{SourceFinalState, SourceReport, TakeoverStep};
use crate::spec::InstanceSpec;
use crate::time::Micros;

/// An older probe says nothing. A probe takes at most 1.5 s, and the next one follows within a second.
const MAX_PROBE_AGE_MS: u64 = 4_000;
/// A host that shuts down refuses logins meanwhile. A takeover waits so long for a clear answer.
const INCONCLUSIVE_PROBE_TIMEOUT: Micros = Micros::from_ms(60_000);
/// A candidate with all WAL waits so long for one with a higher priority.
const OTHER_CANDIDATES_WAIT: Micros = Micros::from_ms(300);

type InstanceSourceReport<'a> = (&'a InstanceSpec, &'a Observation, &'a SourceReport);

/// Why the end of the source is not known.
enum TakeoverObstacle {
    /// The takeover is refused at once.
    Final(Reason),
    /// The takeover is refused if this lasts.
    Passing(Reason),
    /// The takeover waits for this.
    Work(String),
}

impl<'a> ReconcilePass<'a> {
    /// `None`: the service follows no outside primary.
    pub(super) fn external_primary_action(&mut self) -> Option<ReconcileAction> {
        let row = self.view.state.external_primary(self.name)?;
        if self.spec.instances.iter().any(|it| self.role.has_primary_data(&it.name)) {
            return None;
        }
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
            ReconcileAction::Do(step(TakeoverStep::Refuse(id, why)), text)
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
        Some(ReconcileAction::Do(step(TakeoverStep::Conclude(id, end)), text))
    }

    /// Notes the copies that have done the open work, and stream again.
    fn advance_standby_maintenance(&self) -> ReconcileAction {
        let Some(work) =
            self.view.state.maintenance().get(self.name).and_then(|row| row.running_task())
        else {
            return ReconcileAction::Fine;
        };
        let is_done = |name: &&InstanceName| {
            self.view.facts.latest_report(self.name, name).map(|it| &it.observation).is_some_and(
                |seen| {
                    let streams = seen.receiver.as_ref().is_some_and(|it| it.is_streaming);
                    seen.completed_maintenance >= work.id
                        && (streams || work.kind == MaintenanceKind::Reload)
                },
            )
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

    /// The reports of the agents that follow the source, if each has probed it for this takeover.
    fn checked_source_reports(
        &self,
        id: Revision,
    ) -> Result<Vec<InstanceSourceReport<'a>>, TakeoverObstacle> {
        let (view, mut heard, mut late) = (self.view, Vec::new(), Vec::new());
        for one in &self.spec.instances {
            let fact =
                view.facts.latest_report(self.name, &one.name).filter(|it| is_fresh(it, view.now));
            let Some((fact, source)) =
                fact.and_then(|it| Some((it, it.observation.source.as_deref()?)))
            else {
                continue;
            };
            let age_ms = source.probe_age_ms.saturating_add(fact.age(view.now).as_ms());
            if source.probed_for_takeover != Some(id) && !leaves_out(Mutant::ProbedSinceCommand)
                || age_ms > MAX_PROBE_AGE_MS
            {
                late.push(&one.name);
            } else if let Some(host) = &source.writable_host
                && !leaves_out(Mutant::NoWritableSource)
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

    fn assess_source_end(
        &self,
        id: Revision,
        lasts: Micros,
    ) -> Result<SourceFinalState, TakeoverObstacle> {
        let heard = self.checked_source_reports(id)?;
        let has_data = |it: &InstanceSpec| {
            self.role.instances.get(&it.name).is_some_and(|row| row.data.is_some())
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
                    !seen.is_poor_candidate(),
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
        let known = heard
            .iter()
            .flat_map(|(_, seen, it)| [it.furthest_position, it.final_position.or(seen.position)]);
        // One agent that has observed the source without a gap is enough for all copies with the same end.
        let stayed_down = copies().any(|(.., it)| {
            it.stayed_down
                && it
                    .final_position
                    .is_some_and(|end| end.external_sort_key() == holds.external_sort_key())
        });
        let end = SourceFinalState {
            candidate: candidate.name.clone(),
            holds,
            standbys: copies().map(|(one, ..)| one.name.clone()).collect(),
            tip: known.flatten().max_by_key(|it| it.external_sort_key()).unwrap_or(holds),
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
