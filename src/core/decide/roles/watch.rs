//! A holder without a fence: whether to open one, and whether its operation is over.

use super::verdict::{self, Finding, Verdict};
use super::{Action, Look, NO_FAILOVER};
use crate::command::{Command, RoleCommand};
use crate::reason;
use crate::role::observe::Run;
use crate::role::{FenceKind, Phase};
use crate::spec::{Engine, Mode};
use crate::state::version::EVIDENCE_LEVEL;
use crate::time::Micros;

/// An operation is over after this long, even if standbys are still missing; `explain` names those.
const REPAIR_WITHIN: Micros = Micros::from_ms(120_000);

impl Look<'_> {
    pub(super) fn watch(&mut self) -> Action {
        let Some(holder) = &self.role.holder else { return Action::Fine };
        if !self.has_facts {
            return Action::Wait("waiting for the agents' reports".to_owned());
        }
        let now = self.view.now;
        self.memory.outlook = Default::default();
        let found = verdict::of(self.spec, self.name, holder, self.view.facts, now);
        let mut finding = self.surroundings(self.unwatched(found));
        if self.role.promoted.is_none() {
            finding = self.unpromoted(finding);
            if finding.verdict == Verdict::Healthy {
                finding = self.lapsed(finding);
            }
        } else if finding.verdict == Verdict::PrimaryStopped {
            finding = self.stopped(finding);
        } else if finding.verdict == Verdict::Healthy {
            finding = self.between(self.lapsed(finding));
            finding = self.isolated(finding);
            finding = self.full(finding);
        }
        self.memory.found = Some(finding.verdict);
        if let Some(action) = self.before_fence(&finding) {
            return action;
        }
        if finding.verdict.calls_for_failover() {
            return self.failover(finding);
        }
        if matches!(finding.verdict, Verdict::PrimaryUnreachableButReplicating | Verdict::AgentDead)
        {
            self.memory.stuck = None;
        }
        if finding.verdict != Verdict::Healthy {
            return Action::Wait(format!("{}: {}", finding.verdict, finding.why));
        }
        self.memory.stuck = None;
        match self.plan() {
            // The primary serves during the checkpoint, so its sync set still follows the standbys
            // that stream. Otherwise a lost member would block writes until the checkpoint is over.
            // A primary that cannot serve never begins the checkpoint, so the wait would not end.
            Some(Action::Wait(text)) => match self.sets() {
                Action::Fine => Action::Wait(text),
                verdict => verdict,
            },
            Some(verdict) => verdict,
            None => self.operation(),
        }
    }

    /// A program need not have a port that standbys could probe, so its silence counts from its lapse. No
    /// other copy could start before that anyway.
    fn unwatched(&self, finding: Finding) -> Finding {
        let is_unheard = finding.verdict == Verdict::NotEnoughObservers;
        match is_unheard && self.has_lapsed() && self.engine() == Engine::Exec {
            true => Finding::new(Verdict::PrimaryHostSilent, reason!(lease_ended_in_silence)),
            false => finding,
        }
    }

    /// A lapse is final where it proves something (E2). An agent that came back under another
    /// session reports, but its instance may serve nothing before a new grant.
    fn lapsed(&self, finding: Finding) -> Finding {
        if !self.has_lapsed() {
            return finding;
        }
        let why = reason!(lease_lapsed_while_reporting);
        Finding { verdict: Verdict::PrimaryStalled, why }
    }

    /// The primary comes up or goes down, and serves no client meanwhile (E4). The policy's
    /// `restart_grace_ms` bounds this, as it bounds a stop.
    fn between(&self, finding: Finding) -> Finding {
        let (Some(since), Verdict::Healthy) = (self.memory.between, finding.verdict) else {
            return finding;
        };
        let holder = self.role.holder.as_ref();
        let fact = holder.and_then(|holder| self.view.facts.of(self.name, holder));
        let run = fact.map_or("away", |fact| fact.observation.run.as_str());
        let (waited, grace) =
            (self.view.now.since(since).as_ms(), self.spec.policy.restart_grace_ms);
        let why = reason!(restarting, run, waited, grace);
        let verdict =
            if waited < grace { Verdict::PrimaryRestarting } else { Verdict::PrimaryStalled };
        Finding { verdict, why }
    }

    /// Records in the log whether the primary's commits wait for its sync set, if that has changed.
    pub(super) fn record_protection(&self) -> Option<Action> {
        let primary = self.role.holder.as_ref().filter(|_| self.role.fence.is_none())?;
        let are_protected = self.view.facts.commits_wait(self.name, primary)?;
        let is_recorded =
            self.spec.policy.mode == Mode::Quorum && self.view.state.level() >= EVIDENCE_LEVEL;
        if !is_recorded || self.case(None)?.has_unprotected_commits() != are_protected {
            return None;
        }
        let text = match are_protected {
            true => reason!(commits_protected_again, primary),
            false => reason!(commits_skip_standbys, primary),
        };
        let command = RoleCommand::RecordProtection { epoch: self.role.epoch, are_protected };
        Some(Action::Do(Command::Role(self.name.clone(), command), text.to_string()))
    }

    /// S2 is promised only for commits that wait for the set. While a setting lowers that,
    /// operators are told so loudly (protocol.md D, `report`).
    pub(super) fn tampered(&mut self) -> Action {
        let holder = self.role.holder.as_ref();
        let fact = holder.and_then(|holder| self.view.facts.of(self.name, holder));
        let found = fact.filter(|fact| verdict::is_fresh(fact, self.view.now));
        let found = found.map_or("", |fact| fact.observation.tampered.as_str());
        if found.is_empty() || self.spec.policy.mode != Mode::Quorum {
            return Action::Fine;
        }
        let what = Verdict::SyncSetTampered;
        self.memory.found = Some(what);
        Action::Wait(format!("{what}: {found}; a failover may lose such commits"))
    }

    /// After a clean shutdown the primary has time to come back. Then a failover begins
    /// (E5).
    fn stopped(&self, finding: Finding) -> Finding {
        let Some(holder) = &self.role.holder else { return finding };
        let Some(fact) = self.view.facts.of(self.name, holder) else { return finding };
        let grace = Micros::from_ms(self.spec.policy.restart_grace_ms);
        let since = self.memory.stopped.unwrap_or(fact.heard);
        if self.view.now.since(since) < grace {
            return finding;
        }
        let why = reason!(longer_ago, why = finding.why, grace_ms = grace.as_ms());
        Finding { verdict: Verdict::PrimaryProcessDead, why }
    }

    fn failover(&mut self, finding: Finding) -> Action {
        let what = format!("{}: {}", finding.verdict, finding.why);
        if self.role.paused.is_some() {
            return Action::Wait(format!("{what}; {NO_FAILOVER}the service is paused"));
        }
        if let Some(action) = self.announce_abroad(&finding) {
            return action;
        }
        // If the primary has never promoted, the earlier failover goes on. That is no flap.
        let flaps = self.flaps().filter(|_| self.role.promoted.is_some());
        // Flap control leaves a failover to people, and so does a policy that asks.
        let held = flaps.or_else(|| self.load_follows(&finding));
        if let Some(why) = held.filter(|_| !self.policy_asks()) {
            return Action::Wait(format!("{what}; {why}"));
        }
        let since = *self.memory.stuck.get_or_insert(self.view.now);
        if let Err(why) = self.could_succeed(self.view.now.since(since)) {
            return Action::Wait(format!("{what}; {NO_FAILOVER}{why}"));
        }
        if self.view.now.since(since) <= verdict::SILENT_AFTER && self.region_may_be_gone(&finding)
        {
            return Action::Wait(format!(
                "{what}; the primary's whole region may be down, so waiting to see whether the \
                 standbys there still report"
            ));
        }
        if let Some(question) = self.spare_running(&finding).or_else(|| self.hold_back(&finding)) {
            return question;
        }
        let verdict = finding.verdict.as_str().to_owned();
        let command = Command::Role(
            self.name.clone(),
            RoleCommand::OpenFence {
                kind: FenceKind::Failover { verdict, to: None },
                seen: self.role.epoch,
                reason: finding.why,
            },
        );
        Action::Do(command, format!("{what}; starting a failover"))
    }

    /// The newest operation: verified and repaired?
    fn operation(&self) -> Action {
        let Some(id) = self.role.operation else { return Action::Fine };
        let key = (self.name.clone(), id);
        let Some(operation) = self.view.state.operations().get(&key) else { return Action::Fine };
        if operation.phase != Phase::Repair {
            return Action::Fine;
        }
        let away = self.standbys_away();
        let since = self.role.promoted.map_or(self.role.changed, |promoted| promoted.revision);
        let waited = self.memory.repair.filter(|(of, _)| *of == since);
        let over = waited.is_some_and(|(_, at)| self.view.now.since(at) >= REPAIR_WITHIN);
        if !away.is_empty() && !over {
            return Action::Fine;
        }
        // The look reports this last, because work for the set and the standbys goes first.
        if self.routers_to_come().is_some() {
            return Action::Fine;
        }
        let text = if away.is_empty() {
            "all standbys are streaming again; finishing the operation".to_owned()
        } else {
            format!(
                "not all standbys came back in time; finishing the operation without {}",
                away.join(", ")
            )
        };
        let (service, phase) = (self.name.clone(), Phase::Done);
        Action::Do(
            Command::Role(service, RoleCommand::AdvanceOperation { operation: id, phase }),
            text,
        )
    }

    /// The standbys that do not report a stream from the primary.
    pub(super) fn standbys_away(&self) -> Vec<&str> {
        let all = self.spec.instances.iter().map(|one| &one.name);
        all.filter(|name| Some(*name) != self.role.holder.as_ref() && !self.is_back(name))
            .map(|name| name.as_str())
            .collect()
    }

    fn is_back(&self, name: &crate::id::InstanceName) -> bool {
        let fact = self.view.facts.of(self.name, name);
        fact.is_some_and(|fact| {
            let seen = &fact.observation;
            verdict::is_fresh(fact, self.view.now)
                && seen.run == Run::Standby
                && (seen.is_delayed()
                    || self
                        .role
                        .holder
                        .as_ref()
                        .is_some_and(|it| self.view.facts.is_fed(self.name, seen, it)))
        })
    }
}
