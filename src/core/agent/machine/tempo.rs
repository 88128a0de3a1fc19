//! When the agent rests, and when it wakes (protocol.md Q).

use super::{Effect, Machine};
use crate::agent::Seen;
use crate::agent::calm::{self, BEAT, PING_WITHIN, RENEWAL_LATE, Tempo};
use crate::agent::right::CLOSE_LEAD;
use crate::role::Order;
use crate::role::observe::Run;
use crate::time::{Micros, Reading};

/// A primary's agent turns at least this often.
pub(super) const CALM_TICK: Micros = Micros::from_ms(300);

#[derive(Debug, Default)]
pub(super) struct Rhythm {
    pub tempo: Tempo,
    /// When the agent last had a doubt.
    pub doubted: Reading,
    /// When its last rest ended.
    pub woke: Reading,
    commits_seldom: bool,
}

impl Machine {
    /// How often the agent probes and reports.
    pub fn tempo(&self) -> Tempo {
        self.rhythm.tempo
    }

    /// Whether test commits may be seldom.
    pub fn commits_seldom(&self) -> bool {
        self.rhythm.commits_seldom
    }

    pub(super) fn set_tempo(&mut self) {
        let now = self.now();
        if !self.is_sound() {
            self.rhythm.doubted = now;
        }
        let is_busy = self.outbox.has_news()
            || !self.outbox.is_attached
            || self.lease.rests
            || self.facts.is_disk_stalled
            || self.leads() && !self.lease.naming.holds(now.plus(CLOSE_LEAD).plus(CALM_TICK));
        // An operator who has chosen another interval gets that interval.
        let told = self.instruction().filter(|_| calm::interval(self.setup.report_every) == BEAT);
        let rest_ms = told.map_or(0, |told| told.rest_ms);
        let since_news = if is_busy { Micros(0) } else { now.since(self.outbox.eventful) };
        let mut tempo = Tempo::of(since_news, now.since(self.rhythm.doubted), rest_ms);
        if self.tempo().rest().is_some() && tempo.rest().is_none() {
            (tempo, self.rhythm.woke) = (Tempo::Busy, now);
            self.outbox.hurry();
            self.emit(Effect::Look);
        }
        // Q5. Only the commits hurry: more reports would add to the load of nodes that are late.
        let commits_seldom = tempo.rest().is_some() && !self.is_renewal_late();
        if (tempo, commits_seldom) != (self.rhythm.tempo, self.rhythm.commits_seldom) {
            (self.rhythm.tempo, self.rhythm.commits_seldom) = (tempo, commits_seldom);
            self.emit(Effect::Tempo { tempo, commits_seldom });
        }
    }

    /// Whether this primary may soon need a certificate.
    pub(super) fn is_renewal_late(&self) -> bool {
        let sent = self.session().filter(|_| self.holds_lease()).and_then(|it| it.renewed_at);
        self.leads() && sent.is_none_or(|sent| self.now().since(sent) >= RENEWAL_LATE)
    }

    /// Q2: whether the newest result of each probe is good.
    fn is_sound(&self) -> bool {
        let local = &self.local;
        let does_its_part = match (self.order(), local.run()) {
            (Some(Order::Lead { .. }), Run::Primary) => {
                local.canary.is_some_and(|(_, has_returned)| has_returned) && local.has_its_names()
            }
            (Some(Order::Follow { .. }), Run::Standby) => {
                let within_ms = BEAT.saturating_add(PING_WITHIN).as_ms();
                local.streams() && self.facts.upstream_answered_ms.is_some_and(|ms| ms < within_ms)
            }
            _ => false,
        };
        does_its_part
            && local.open
            && local.probe.is_answered()
            && !local.conditions.is_acute()
            && self.work.is_idle()
    }

    /// Commits wait if the sync set still lacks WAL that the primary had at the look before.
    pub(super) fn judge_senders(&mut self, seen: &Seen) {
        let (Some(Order::Lead { set }), Some(before)) = (self.order(), self.local.position())
        else {
            return;
        };
        let is_due = self.now().since(self.local.sampled) >= PING_WITHIN;
        let members = seen.senders.iter().filter(|it| it.streams && set.members.contains(&it.to));
        if members.filter(|it| !is_due || it.flushed >= before.end).count() < set.k as usize {
            self.rhythm.doubted = self.now();
        }
    }
}
