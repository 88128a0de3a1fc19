//! What the agent's own steps change in what it knows: when one begins, when it is done or has failed,
//! and when nothing of the database runs any more.
//!
//! It must never take a step for done that has failed: it may have been done all the same, or half, and
//! a receipt that says otherwise would be false.

use super::local::{Local, LogView};
use super::lowered::{Lowered, Override};
use super::starved::Asked;
use super::{Data, OnDisk, Step};
use crate::id::{Epoch, InstanceName, Revision};
use crate::role::observe::{Probe, Run};
use crate::role::{Lsn, Position, WorkKind};
use crate::spec::Engine;

impl Step {
    /// Whether a new directive does not wait for this step of the old one, which may take long.
    pub fn is_interrupted(&self, run: Run) -> bool {
        match self {
            Self::Clone(_)
            | Self::Rewind(_)
            | Self::SetNames(_)
            | Self::WriteEpoch(_)
            | Self::SetGates(_)
            | Self::Replay
            | Self::Restart(_)
            | Self::Follow(_)
            | Self::Relay(_)
            | Self::AskUpstream(_)
            | Self::Compare(_) => true,
            // Readers.
            Self::Open => run == Run::Standby,
            Self::Greet => true,
            _ => false,
        }
    }

    /// Whether the directory is no database while it is at work.
    pub fn rebuilds(&self) -> bool {
        matches!(self, Self::Clone(_) | Self::Rewind(_))
    }

    /// Whether it starts the server.
    pub fn starts(&self) -> bool {
        matches!(self, Self::StartStandby(_) | Self::StartPrimary)
    }

    /// Whether it ends everything.
    pub fn ends(&self) -> bool {
        matches!(self, Self::Kill | Self::ShutDown | Self::Withdraw | Self::RestartPrimary)
    }
}

impl Local {
    /// The work that is to be done now.
    pub fn due(&self, told: &LogView) -> Option<WorkKind> {
        told.work.filter(|(id, _)| *id > self.worked).map(|(_, kind)| kind)
    }

    /// A step has ended that was begun while `work` was asked for: whether that is done by it.
    pub fn has_worked(&mut self, step: &Step, work: Option<(Revision, WorkKind)>) {
        let Some((id, kind)) = work else { return };
        let done = match kind {
            WorkKind::Restart { .. } => step.starts(),
            WorkKind::Reinit { .. } => matches!(step, Step::Clone(_)),
            WorkKind::Reload => false,
        };
        if done {
            self.worked = self.worked.max(id);
        }
    }

    /// A step is about to be done.
    pub fn begins(&mut self, step: &Step) {
        self.doing = step.to_string();
        self.restarting |= *step == Step::RestartPrimary;
        match step {
            _ if step.ends() => (self.stopping, self.open) = (true, false),
            _ if step.rebuilds() => self.rebuilding = true,
            Step::Open | Step::Greet => (self.shut, self.was_open) = (false, true),
            Step::WriteEpoch(epoch) => self.begun = self.begun.max(*epoch),
            Step::Block => self.names = None,
            Step::SetNames(_) => self.blocked = false,
            // It may be interrupted at any point.
            Step::Follow(_) => self.doubt_upstream(),
            Step::Relay(_) => {
                self.doubt_upstream();
                self.diverged = None;
            }
            Step::Detach => self.relay.in_use = None,
            _ => {}
        }
    }

    /// It is over, one way or another.
    pub fn is_over(&mut self, step: &Step) {
        // A look may be older than the step; letting in and shutting out change no names.
        if !matches!(step, Step::Open | Step::Greet | Step::Close | Step::ShutOut) {
            self.strange_names = None;
        }
        (self.rebuilding, self.stopping) = (false, false);
        self.doing.clear();
    }

    /// It failed, and may have been done all the same, or half; `runs`: the fencer has something running.
    pub fn failed(&mut self, step: &Step, runs: bool) {
        // The disk may name an upstream.
        if matches!(step, Step::StartStandby(_)) {
            self.doubt_upstream();
        }
        self.ajar |= *step == Step::Close;
        self.restarting &= !matches!(step, Step::RestartPrimary | Step::StartPrimary);
        if step.starts() && !self.running && runs {
            self.started(self.last_end);
            self.shut = false;
        }
    }

    /// The upstream on disk is not known any more.
    fn doubt_upstream(&mut self) {
        self.relay.in_use = None;
        if matches!(self.data, Data::Present(OnDisk::Standby(_))) {
            self.data = Data::Present(OnDisk::Standby(Some(self.me.clone())));
        }
    }

    /// D18: names of streams have changed. A standby with a new name follows its upstream again. A primary
    /// whose set has a renamed member puts the set in force again, through the closed one (D7).
    pub fn renamed(&mut self, is_own_name: bool, is_member: bool) {
        if is_own_name && matches!(self.data, Data::Present(OnDisk::Standby(Some(_)))) {
            self.doubt_upstream();
        }
        if is_member {
            (self.names, self.in_force) = (None, None);
        }
    }

    /// Everything of this run is over.
    pub fn ended(&mut self, proven: bool, in_order: bool) {
        (self.running, self.stopping, self.open) = (false, false, false);
        (self.found_open, self.ajar, self.greets) = (false, false, false);
        (self.crashed, self.shut) = (false, true);
        (self.was_open, self.blocked) = (false, false);
        (self.seen, self.failing, self.canary) = (None, None, None);
        (self.names, self.in_force, self.replayed) = (None, None, None);
        (self.probe, self.streamless, self.asked) = (Probe::Unknown, None, Asked::default());
        (self.announced, self.prepared) = (None, None);
        (self.has_slots, self.low, self.gated) = (false, false, Epoch::NONE);
        (self.lowered, self.refused) = (Lowered::default(), None);
        self.conditions.ended();
        self.proven = proven;
        self.stopped_in_order = in_order;
        self.shut_down = false;
        (self.end, self.head, self.shut_since) = (None, Lsn(0), None);
        if self.engine != Engine::Postgres {
            (self.history, self.is_unhealthy) = (None, false);
            self.closed_on_disk();
        }
    }

    /// A run began, after the end with this receipt. One that ended before its start was told stays ended:
    /// that end would not be told again.
    pub fn started(&mut self, after: u64) {
        self.restarting = false;
        if self.last_end > after {
            return;
        }
        self.ended(false, false);
        self.running = true;
    }

    /// E2: a server runs that an earlier start of the agent began. Clients may be in.
    pub fn adopted(&mut self) {
        self.started(0);
        (self.shut, self.was_open) = (false, true);
    }

    /// It was started as a standby of this instance, or without an upstream.
    pub fn started_standby(&mut self, after: u64, upstream: Option<InstanceName>) {
        self.started(after);
        self.data = Data::Present(OnDisk::Standby(upstream));
    }

    /// It was started as a primary.
    pub fn started_primary(&mut self, after: u64) {
        self.started(after);
        self.data = Data::Present(OnDisk::Primary);
    }

    /// It was stopped: in order, if it is known where that `clean` end is, and without the epoch that its
    /// WAL carries. `closed`: what lies on disk does not start as a primary.
    pub fn stopped(&mut self, proven: bool, clean: Option<Position>, closed: bool) {
        let placed = clean.filter(|_| self.engine != Engine::Postgres);
        // A successor must report the same epoch as this end (D3). If the transaction that was begun never
        // reached the WAL, no standby has its epoch, so naming it can only withhold that proof.
        let epoch = placed.map_or(self.written.max(self.begun), |end| end.epoch);
        self.ended(proven, false);
        if closed {
            self.closed_on_disk();
        }
        self.shut_down = clean.is_some();
        self.end = clean.map(|end| Position { epoch, ..end });
    }

    /// What lies on disk comes up as a standby without an upstream.
    pub fn closed_on_disk(&mut self) {
        self.data = Data::Present(OnDisk::Standby(None));
    }

    /// Where the WAL of a database that is down ends, without its epoch: never less than what it
    /// `may_carry`, since a recruit that says too little loses writes.
    pub fn found_end(&mut self, end: Position, may_carry: Epoch) {
        let epoch = self.written.max(may_carry);
        self.end = Some(Position { epoch, ..end });
    }

    /// It has no upstream any more; where its WAL ends, if all of that was replayed at once.
    pub fn detached(&mut self, replayed: Option<Position>) {
        self.data = Data::Present(OnDisk::Standby(None));
        // The names went with the upstream.
        (self.replayed, self.names) = (replayed, None);
        self.written = self.written.max(replayed.map_or(Epoch::NONE, |end| end.epoch));
        if let Some((seen, _)) = &mut self.seen {
            seen.receiver = None;
            // The grant can come before the next look. The older position would pass for lost data (N3).
            if self.engine == Engine::Driver {
                seen.position = replayed.unwrap_or(seen.position);
            }
        }
    }

    /// All that was received is replayed.
    pub fn has_replayed(&mut self, end: Position) {
        self.replayed = Some(end);
        self.written = self.written.max(end.epoch);
    }

    /// It follows another one from here on.
    pub fn follows(&mut self, upstream: InstanceName) {
        self.data = Data::Present(OnDisk::Standby(Some(upstream)));
        (self.replayed, self.streamless, self.asked) = (None, None, Asked::default());
        // They went with the upstream that was set.
        (self.names, self.head) = (None, Lsn(0));
        // What was seen was the last upstream's.
        if let Some((seen, _)) = &mut self.seen {
            seen.receiver = None;
        }
    }

    /// Its WAL was compared with its upstream's.
    pub fn compared(&mut self, diverged: bool) {
        self.diverged = Some(diverged);
    }

    /// It was rewound or cloned.
    pub fn rebuilt(&mut self, generation: u64) {
        self.generation = generation;
        self.diverged = Some(false);
        self.data = Data::Present(OnDisk::Standby(None));
        (self.written, self.begun) = (Epoch::NONE, Epoch::NONE);
    }

    /// The names of a set are on disk and loaded, which reads as `text`. On a primary a transaction that
    /// was begun under them has returned.
    pub fn has_names(&mut self, set: Revision, text: String) {
        self.names = Some(set);
        self.names_text = text;
        let primary = self.seen.as_ref().is_some_and(|(seen, _)| !seen.in_recovery);
        self.in_force = primary.then_some(set);
    }

    /// Nothing runs: they are set, and waited for, right after the start.
    pub fn will_have_names(&mut self, set: Revision) {
        self.names = Some(set);
    }

    /// Recovery is over, and this timeline has begun.
    pub fn promoted(&mut self, timeline: u32) {
        self.data = Data::Present(OnDisk::Primary);
        (self.replayed, self.history, self.was_open) = (None, None, !self.shut);
        if let Some((seen, _)) = &mut self.seen {
            seen.in_recovery = false;
            seen.position.timeline = timeline;
        }
    }

    /// The first transaction of the epoch returned.
    pub fn wrote(&mut self, epoch: Epoch) {
        self.written = self.written.max(epoch);
        // A transaction begun after the promotion returned under the names set before it.
        self.in_force = self.in_force.or(self.names);
    }

    /// Clients are let in, but for these.
    pub fn opened(&mut self, refused: Vec<Override>) {
        (self.open, self.ajar, self.shut) = (true, false, false);
        self.greets = false;
        self.refused = Some(refused);
    }

    /// Clients may log in to a standby that must not be read.
    pub fn greeted(&mut self) {
        (self.greets, self.shut) = (true, false);
    }

    /// Clients are shut out, and none is left.
    pub fn closed(&mut self) {
        (self.open, self.ajar, self.shut) = (false, false, true);
        self.greets = false;
    }

    /// This instance may serve, so clients that were in at the takeover may stay. They are let in once more
    /// when the epoch is known to be written: the takeover could not ask the server for its access list.
    pub fn may_serve(&mut self) {
        if std::mem::take(&mut self.found_open) {
            (self.open, self.ajar) = (true, true);
        }
    }

    /// These are refused, and the sessions that were to end are over.
    pub fn has_shut_out(&mut self, refused: Vec<Override>) {
        self.refused = Some(refused);
        self.lowered.sessions.clear();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::agent::{Notebook, Seen};
    use crate::role::observe::Observation;
    use crate::time::Reading;

    fn report(local: &Local) -> Observation {
        local.observation(&LogView::default(), &Notebook::default(), Reading::at_us(9_000_000))
    }

    #[test]
    fn a_restart_in_place_is_never_reported_as_a_crash_and_a_crash_after_it_is() {
        let mut local = Local::new("pg1".parse().unwrap());
        local.started_primary(0);
        local.begins(&Step::RestartPrimary);
        for teller in ["the step", "the fencer"] {
            local.ended(true, false);
            local.is_over(&Step::RestartPrimary);
            assert!(report(&local).stopped_in_order, "{teller}");
        }
        local.started_primary(0);
        local.ended(true, false);
        assert!(!report(&local).stopped_in_order);
    }

    #[test]
    fn a_restart_that_fails_gets_no_grace() {
        for step in [Step::RestartPrimary, Step::StartPrimary] {
            let mut local = Local::new("pg1".parse().unwrap());
            local.started_primary(0);
            local.begins(&Step::RestartPrimary);
            local.ended(true, false);
            local.failed(&step, false);
            assert!(!report(&local).stopped_in_order, "{step:?}");
        }
    }

    #[test]
    fn logins_that_failed_during_a_long_start_are_no_stall_and_later_ones_are() {
        let seen = Seen {
            in_recovery: false,
            position: Position::default(),
            replay_lag_bytes: 0,
            receiver: None,
            senders: Vec::new(),
            sync_names: String::new(),
            lowers_commits: false,
            overrides: Vec::new(),
            disk_free_bytes: 0,
        };
        let mut local = Local::new("pg1".parse().unwrap());
        local.started_primary(0);
        let late = Probe::Failed { since_ms: 1_000, why: String::new() };
        for (failed_at, wanted) in [(0, Probe::Unknown), (8_000_000, late)] {
            let (begun, now) = (Reading::at_us(failed_at), Reading::at_us(8_000_000));
            local.unanswered(String::new(), true, begun, now);
            local.observed(now, seen.clone(), now);
            assert_eq!(report(&local).probe, wanted);
        }
    }

    #[test]
    fn a_run_that_ended_before_its_start_was_told_stays_ended() {
        let mut local = Local::new("pg1".parse().unwrap());
        local.started(0);
        assert_eq!(local.run(), Run::Starting);
        // It ends at once, and word of that comes first.
        local.last_end = 4;
        local.ended(true, false);
        local.started(3);
        assert_eq!(local.run(), Run::Down);
        local.started(4);
        assert_eq!(local.run(), Run::Starting, "the next run");
    }

    #[test]
    fn after_a_start_whose_word_was_lost_nobody_believes_the_disk_or_that_it_is_shut() {
        let mut local = Local::new("a".parse().unwrap());
        local.closed_on_disk();
        let step = Step::StartStandby(Some("b".parse().unwrap()));
        local.begins(&step);
        local.is_over(&step);
        local.failed(&step, true);
        assert_eq!((local.run(), local.shut), (Run::Starting, false));
        assert_eq!(local.data, Data::Present(OnDisk::Standby(Some("a".parse().unwrap()))));
    }
}
