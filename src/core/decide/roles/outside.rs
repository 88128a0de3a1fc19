//! The leader's part in a takeover from an outside primary (protocol.md O3, O4).

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::verdict::is_fresh;
use super::{Action, Look};
use crate::command::{Command, RoleCommand, WorkCommand};
use crate::id::{InstanceName, Revision};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::role::WorkKind;
use crate::role::observe::{Observation, Run};
use crate::role::outside::{SourceEnd, SourceReport, TakeoverStep};
use crate::spec::InstanceSpec;
use crate::time::Micros;

/// An older probe says nothing. A probe takes at most 1.5 s, and the next one follows within a second.
const PROBE_COUNTS_MS: u64 = 4_000;
/// A host that shuts down refuses logins meanwhile. A takeover waits so long for a clear answer.
const UNCLEAR_FOR: Micros = Micros::from_ms(60_000);
/// A candidate with all WAL waits so long for one with a higher priority.
const OTHERS_WITHIN: Micros = Micros::from_ms(300);

type Heard<'a> = (&'a InstanceSpec, &'a Observation, &'a SourceReport);

/// Why the end of the source is not known.
enum Obstacle {
    /// The takeover is refused at once.
    Final(Reason),
    /// The takeover is refused if this lasts.
    Passing(Reason),
    /// The takeover waits for this.
    Work(String),
}

impl<'a> Look<'a> {
    /// `None`: the service follows no outside primary.
    pub(super) fn outside(&mut self) -> Option<Action> {
        let row = self.view.state.following(self.name)?;
        if self.spec.instances.iter().any(|it| self.role.has_led(&it.name)) {
            return None;
        }
        let Some(id) = row.begun else { return Some(self.work_on_copies()) };
        let now = self.view.now;
        let since = self.memory.takeover.filter(|(of, _)| *of == id).map_or(now, |(_, at)| at);
        self.memory.takeover = Some((id, since));
        let step =
            |step| Command::Role(self.name.clone(), RoleCommand::TakeOver { step: Box::new(step) });
        let refuse = |why: Reason| {
            let text = format!("refusing the takeover: {why}");
            Action::Do(step(TakeoverStep::Refuse(id, why)), text)
        };
        let end = match self.source_end(id, now.since(since)) {
            Ok(end) => end,
            Err(Obstacle::Final(why)) => return Some(refuse(why)),
            Err(Obstacle::Passing(why)) if now.since(since) >= UNCLEAR_FOR => {
                return Some(refuse(why));
            }
            Err(Obstacle::Passing(why)) => {
                return Some(Action::Wait(format!("the takeover is waiting: {why}")));
            }
            Err(Obstacle::Work(what)) => {
                return Some(Action::Wait(format!("the takeover is waiting for {what}")));
            }
        };
        let text = match row.request_for(Some(&end), &self.spec.policy.approvals, self.view.wall) {
            Some(asked) if asked.is_granted() => format!("promoting {}", end.candidate),
            Some(asked) => {
                return Some(Action::Wait(format!(
                    "the takeover is waiting for approval request {}",
                    asked.id
                )));
            }
            None => "requesting approval".to_owned(),
        };
        let text = format!("no host of the source accepts writes; {text}");
        Some(Action::Do(step(TakeoverStep::Conclude(id, end)), text))
    }

    /// Notes the copies that have done the open work, and stream again.
    fn work_on_copies(&self) -> Action {
        let Some(work) = self.view.state.upkeep().get(self.name).and_then(|row| row.open_work())
        else {
            return Action::Fine;
        };
        let is_done = |name: &&InstanceName| {
            self.view.facts.of(self.name, name).map(|it| &it.observation).is_some_and(|seen| {
                let streams = seen.receiver.as_ref().is_some_and(|it| it.streams);
                seen.worked >= work.id && (streams || work.kind == WorkKind::Reload)
            })
        };
        let done: BTreeSet<_> = work.left().filter(is_done).cloned().collect();
        let title = format!("{} {}", work.kind.name(), work.id);
        let Some(first) = done.first().map(ToString::to_string) else {
            let next = work.left().next().map(ToString::to_string).unwrap_or_default();
            return Action::Wait(format!("{title} is waiting for {next}"));
        };
        let command = WorkCommand::Advance { work: work.id, done, turn: work.turn };
        Action::Do(Command::Work(self.name.clone(), command), format!("{title}: {first} done"))
    }

    /// The reports of the agents that follow the source, if each has probed it for this takeover.
    fn probes(&self, id: Revision) -> Result<Vec<Heard<'a>>, Obstacle> {
        let (view, mut heard, mut late) = (self.view, Vec::new(), Vec::new());
        for one in &self.spec.instances {
            let fact = view.facts.of(self.name, &one.name).filter(|it| is_fresh(it, view.now));
            let Some((fact, source)) =
                fact.and_then(|it| Some((it, it.observation.source.as_deref()?)))
            else {
                continue;
            };
            let age_ms = source.age_ms.saturating_add(fact.age(view.now).as_ms());
            if source.probed_for != Some(id) && !leaves_out(Mutant::ProbedSinceCommand)
                || age_ms > PROBE_COUNTS_MS
            {
                late.push(&one.name);
            } else if let Some(host) = &source.writable
                && !leaves_out(Mutant::NoWritableSource)
            {
                return Err(Obstacle::Final(reason!(source_is_writable, host)));
            }
            heard.push((one, &fact.observation, source));
        }
        if !late.is_empty() || !self.has_facts {
            return Err(Obstacle::Passing(reason!(source_not_probed, instances = late)));
        }
        match heard.iter().find_map(|(.., source)| source.unclear.as_ref()) {
            Some(why) => Err(Obstacle::Passing(reason!(source_may_be_writable, why))),
            None => Ok(heard),
        }
    }

    fn source_end(&self, id: Revision, lasts: Micros) -> Result<SourceEnd, Obstacle> {
        let heard = self.probes(id)?;
        let has_data = |it: &InstanceSpec| {
            self.role.instances.get(&it.name).is_some_and(|row| row.data.is_some())
        };
        let copies =
            || heard.iter().filter(|(one, seen, _)| has_data(one) && seen.run != Run::Rebuilding);
        if copies().any(|(.., it)| it.passwords != heard[0].2.passwords) {
            return Err(Obstacle::Final(reason!(passfiles_differ)));
        }
        let candidates = || copies().filter(|(one, ..)| self.spec.may_lead(one));
        let best = candidates()
            .filter_map(|(one, seen, source)| Some((*one, *seen, *source, source.end?)))
            .max_by_key(|(one, seen, _, end)| {
                (end.in_source(), !seen.is_unfit(), one.priority, Reverse(&one.name))
            });
        let replays =
            candidates().find(|(_, seen, it)| it.end.is_none() && seen.run == Run::Standby);
        let replay =
            replays.map(|(one, ..)| Obstacle::Work(format!("{} to replay its WAL", one.name)));
        let Some((candidate, _, source, holds)) = best else {
            return Err(replay.unwrap_or(Obstacle::Passing(reason!(no_copy_of_source))));
        };
        let known = heard.iter().flat_map(|(_, seen, it)| [it.tip, it.end.or(seen.position)]);
        // One agent that has observed the source without a gap is enough for all copies with the same end.
        let stayed_down = copies().any(|(.., it)| {
            it.stayed_down && it.end.is_some_and(|end| end.in_source() == holds.in_source())
        });
        let end = SourceEnd {
            candidate: candidate.name.clone(),
            holds,
            standbys: copies().map(|(one, ..)| one.name.clone()).collect(),
            tip: known.flatten().max_by_key(|it| it.in_source()).unwrap_or(holds),
            is_shut_down: source.is_shut_down && stayed_down,
            behind_ms: source.behind_ms,
            silent: source.silent.clone(),
        };
        match replay {
            Some(replay) if !end.is_whole() || lasts < OTHERS_WITHIN => Err(replay),
            _ => Ok(end),
        }
    }
}
