//! Simulates each agent's HTTP health endpoint (`src/agent/http`) and checks it against the route
//! freshness rule (S8). An endpoint must not report its instance as primary after its permission to
//! accept writes has expired, even if the agent's loop is blocked, nor alongside another instance
//! whose grant assumes that it has stopped. The check uses real time, counted from when an
//! acknowledged message was sent, and ignores what the agent believes.

use std::collections::BTreeMap;

use regent_core::agent::PrimaryRouteValidity;
use regent_core::id::{Epoch, RenewalNumber, SessionId};
use regent_core::limits::CLOCK_PAUSE_MARGIN_MS;
use regent_core::spec::ReplicationMode;

use super::host::FENCE_BUDGET_MS;
use super::plan::service_name;
use super::world::{Place, World};
use crate::agents::machine::{MS, SECOND, Time};

/// Renewals of a session that are remembered: holder clocks remember as many.
const MAX_SENT: usize = 64;

/// What the judge knows of the instances that may be named.
#[derive(Default)]
pub struct Pages {
    /// When the renewals of each host's session left.
    sent: BTreeMap<usize, (SessionId, BTreeMap<RenewalNumber, Time>)>,
    /// Until when the lease of each may last.
    leased: BTreeMap<usize, Time>,
    /// When the newest commit of each that counts as a certificate was begun.
    certified: BTreeMap<usize, Time>,
}

/// C1, K: how long a right of this `ttl_ms` may last in real time. The holder counts a shortened
/// ttl. On a clock that is slow by rho this lasts no longer than the whole ttl. The clock may also
/// stand still for the pause margin.
const fn lasts(ttl_ms: u64) -> Time {
    (ttl_ms + CLOCK_PAUSE_MARGIN_MS).saturating_sub(FENCE_BUDGET_MS) * MS
}

impl Pages {
    /// A renewal leaves.
    pub fn renewal_sent(&mut self, i: usize, of: SessionId, number: RenewalNumber, now: Time) {
        let (session, sent) = self.sent.entry(i).or_insert_with(|| (of, BTreeMap::new()));
        if *session != of {
            (*session, *sent) = (of, BTreeMap::new());
        }
        sent.insert(number, now);
        if sent.len() > MAX_SENT {
            sent.pop_first();
        }
    }

    /// The log has taken this renewal, and its holder hears of it.
    pub fn renewal_taken(&mut self, i: usize, of: SessionId, number: RenewalNumber, ttl_ms: u64) {
        let sent = self.sent.get(&i).filter(|(session, _)| *session == of);
        let Some(at) = sent.and_then(|(_, sent)| sent.get(&number)) else { return };
        let until = self.leased.entry(i).or_default();
        *until = (*until).max(at + lasts(ttl_ms));
    }

    /// A commit that was begun then counts as a certificate.
    pub fn certified(&mut self, i: usize, begun: Time) {
        let newest = self.certified.entry(i).or_default();
        *newest = (*newest).max(begun);
    }

    fn until(&self, i: usize, ttl_ms: u64) -> Time {
        let leased = self.leased.get(&i).copied().unwrap_or_default();
        leased.max(self.certified.get(&i).map_or(0, |begun| begun + lasts(ttl_ms)))
    }
}

impl World {
    /// An agent does nothing for a while. Either its process stands still, or only its loop does,
    /// which waits for the notebook's disk. In the second case its page still answers.
    pub(super) fn hang_agent(&mut self, i: usize, until: Time) {
        let whole = self.beside.chance(500);
        if let Some(agent) = self.hosts[i].agent.as_mut() {
            agent.frozen_until = until;
            agent.silent_until = if whole { until } else { 0 };
        }
    }

    /// Health checks ask all pages, again and again.
    pub(super) fn ask_pages(&mut self) {
        let wait = self.beside.between(5 * MS, 120 * MS);
        self.later(wait, Place::World, Self::ask_pages);
        self.judge_pages();
    }

    /// The epoch under which the agent of a host names its instance the primary, if it is asked now.
    fn named(&self, i: usize) -> Option<Epoch> {
        let host = &self.hosts[i];
        let awake = host.up && host.machine.runs(self.now);
        let agent = host.agent.as_ref().filter(|it| awake && it.silent_until <= self.now)?;
        let page = agent.machine.local_status();
        page.primary_validity
            .is_valid_at(host.machine.read(self.now))
            .then_some(page.summary.last_primary_epoch)
    }

    /// S8, at this instant.
    pub(super) fn judge_pages(&mut self) {
        for i in 0..self.hosts.len() {
            if let Some(epoch) = self.named(i).filter(|_| self.options.pages) {
                self.judge_named(i, epoch);
            }
        }
    }

    fn judge_named(&mut self, i: usize, epoch: Epoch) {
        let at = format!("at {}.{:06} s", self.now / SECOND, self.now % SECOND);
        let agent = self.agent(i);
        let held_up = agent.frozen_until;
        let instructed_ms =
            agent.machine.instruction().map(|instructed| instructed.spec.policy.ttl_ms);
        let record = agent.machine.agent_state().hold.as_ref();
        let ttl_ms =
            instructed_ms.or(record.map(|it| it.terms.ttl_ms.max(it.lease_ttl_ms))).unwrap_or(0);
        self.check.stats.continued += u64::from(instructed_ms.is_none());
        self.check.stats.named += 1;
        self.check.stats.held_up += u64::from(held_up > self.now);
        let name = self.hosts[i].name;
        if !self.check.is_granted(epoch, name) {
            let text = format!("S8: {at} {i} is named under {epoch}, never granted to it");
            return self.check.broken(text);
        }
        let until = self.pages.until(i, ttl_ms);
        if self.now > until && !self.goes_by_pause(i, epoch) {
            let late = (self.now - until) / MS;
            let text = format!("S8: {at} {i} is named under {epoch}, {late} ms after its right");
            self.check.broken_within(text);
        }
        if let Some(next) = self.check.replaced(epoch, name) {
            let text = format!("S8: {at} {i} is named under {epoch}, whose end {next} rests on");
            // In quorum mode the names of a set can prove the end of a primary, and the next grant waits
            // for no lease. An image of a disk can then give receipts in the place of the disk (A2).
            match self.plan.mode == ReplicationMode::Quorum && self.check.copied {
                true => self.check.stats.overlaps += 1,
                false => self.check.broken_within(text),
            }
        }
    }

    /// E5: an instance stays named for as long as a pause stands, because its lapse would prove
    /// nothing. Its last renewal in the log must say that it obeys a pause, or the log has none
    /// from it under this epoch.
    fn goes_by_pause(&self, i: usize, epoch: Epoch) -> bool {
        let page =
            self.hosts[i].agent.as_ref().map(|agent| agent.machine.local_status().primary_validity);
        let row = self.coord.state.holders().get(&service_name());
        let last = row.and_then(|row| row.renewal.as_ref()).filter(|last| last.epoch == epoch);
        let own = last.filter(|it| it.instance == self.name_of(i));
        page == Some(PrimaryRouteValidity::Paused) && own.is_none_or(|it| it.report.pause.is_some())
    }
}
